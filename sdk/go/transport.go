package trypact

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
)

// The application may replace http.DefaultTransport with a propagating transport, which must not
// call itself.
var standardTransport = http.DefaultTransport

// NewTransport returns a transport that makes each request to one of the services a call in the
// transaction of its context, as [BeginCall] describes. Any other request is sent as with [Outside].
// If base is nil, the original http.DefaultTransport sends the requests.
//
// A service is a base URL, such as "http://wallet:8080/api", and must join. It matches the requests
// with its scheme, host and port whose path begins with its segments.
//
// A followed redirect belongs to the same call, and carries the transaction only until it leaves
// the services. To retry a call after an error, even in reading the body, use [WithCallID].
func NewTransport(base http.RoundTripper, services ...string) (http.RoundTripper, error) {
	if len(services) == 0 {
		return nil, errors.New("trypact: NewTransport needs the base URL of at least one service")
	}
	if base == nil {
		base = standardTransport
	}
	transport := &propagatingTransport{base: base}
	for index, service := range services {
		address, err := url.Parse(service)
		if err != nil || defaultPorts[address.Scheme] == "" || address.Hostname() == "" ||
			address.User != nil || strings.ContainsAny(service, "?#*") {
			// The URL is not shown, because it may contain a password.
			return nil, fmt.Errorf("trypact: service %d of NewTransport is invalid; "+
				"use a base URL of the form http(s)://HOST[:PORT][/PATH]", index+1)
		}
		transport.services = append(transport.services, normalize(address))
	}
	return transport, nil
}

var defaultPorts = map[string]string{"http": "80", "https": "443"}

// normalize returns a form of a URL that begins with the same form of each of its base URLs.
func normalize(address *url.URL) string {
	port := address.Port()
	if port == "" {
		port = defaultPorts[address.Scheme]
	}
	segments := strings.TrimSuffix(path.Clean("/"+address.EscapedPath()), "/")
	return address.Scheme + "://" + strings.ToLower(address.Hostname()) + ":" + port + segments + "/"
}

// nameOf returns the method and the path of a request, without the query, which may have secrets.
func nameOf(request *http.Request) string {
	method := request.Method
	if method == "" {
		method = http.MethodGet
	}
	if request.URL == nil || request.URL.Path == "" {
		return method + " /"
	}
	return method + " " + request.URL.EscapedPath()
}

type propagatingTransport struct {
	base     http.RoundTripper
	services []string // normalized
}

// hop describes a sent request to the redirect that may follow it. It is its own context key.
type hop struct {
	call         *OutgoingCall
	isPropagated bool
}

// RoundTrip sends one request, and records its status in the transaction.
func (p *propagatingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	current, err := p.hopOf(request)
	if err == nil {
		request = request.Clone(context.WithValue(request.Context(), hop{}, current))
		err = current.call.WriteHeaders(request.Header)
	}
	if err != nil {
		if request.Body != nil {
			request.Body.Close()
		}
		return nil, err
	}
	if !current.isPropagated {
		removeCallHeaders(request.Header)
	}
	response, err := p.base.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.Request == nil {
		response.Request = request // for hopOf, if the response is a redirect
	}
	call := current.call
	call.SetStatus(response.StatusCode)
	isSuccess := response.StatusCode >= 200 && response.StatusCode < 400
	hasBody := response.Body != nil && response.Body != http.NoBody
	if call.transaction != nil && isSuccess && hasBody {
		response.Body = &watchedBody{ReadCloser: response.Body, call: call}
	}
	return response, nil
}

// hopOf continues the call of the redirect that has caused a request, or else begins a call. Even a
// redirect to a third party sets the status of the call, because the application sees that status.
func (p *propagatingTransport) hopOf(request *http.Request) (hop, error) {
	address := normalize(request.URL)
	isService := slices.ContainsFunc(p.services, func(service string) bool {
		return strings.HasPrefix(address, service)
	})
	if redirect := request.Response; redirect != nil && redirect.Request != nil {
		if previous, exists := redirect.Request.Context().Value(hop{}).(hop); exists {
			return hop{call: previous.call, isPropagated: previous.isPropagated && isService}, nil
		}
	}
	ctx := request.Context()
	if !isService {
		ctx = Outside(ctx)
	}
	call, err := BeginCall(ctx, nameOf(request))
	return hop{call: call, isPropagated: isService}, err
}

// watchedBody takes back the success of a call if a read fails, because the application then sees
// an error and may continue in another way.
type watchedBody struct {
	io.ReadCloser
	call *OutgoingCall
}

func (b *watchedBody) Read(buffer []byte) (int, error) {
	count, err := b.ReadCloser.Read(buffer)
	if err != nil && err != io.EOF {
		b.call.SetStatus(0)
	}
	return count, err
}

package trypact

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// ownTransport shares no connections and no limits with the application, whose requests could
// otherwise delay a commit or a heartbeat. It takes only the proxy and the TLS settings of
// http.DefaultTransport, at the first request, when the application has configured them.
var ownTransport = sync.OnceValue(func() *http.Transport {
	transport := &http.Transport{
		Proxy:               http.ProxyFromEnvironment,
		DialContext:         dial,
		ForceAttemptHTTP2:   true,
		TLSHandshakeTimeout: 10 * time.Second,
		IdleConnTimeout:     90 * time.Second,
		// With the default of two, most concurrent requests would open a new connection.
		MaxIdleConnsPerHost: 1024,
	}
	for _, candidate := range []http.RoundTripper{standardTransport, http.DefaultTransport} {
		if configured, isPlain := candidate.(*http.Transport); isPlain {
			copied := configured.Clone()
			transport.Proxy = copied.Proxy
			transport.TLSClientConfig = copied.TLSClientConfig
		}
	}
	return transport
})

func dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{Timeout: 30 * time.Second}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &greetedConn{Conn: conn}, nil
}

var errGRPCPort = errors.New("this is a gRPC port; TRYPACT_URL needs the port of --http-listen, by default 7080")

// greetedConn notices a gRPC server without TLS, whose greeting net/http takes for a broken response.
type greetedConn struct {
	net.Conn
	hasRead bool
	isGRPC  atomic.Bool
}

func (c *greetedConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	if count > 0 && !c.hasRead {
		c.hasRead = true
		// Unlike HTTP/1 and TLS, a frame of HTTP/2 begins with its length, whose first byte is 0
		// here.
		if buffer[0] == 0 {
			c.isGRPC.Store(true)
			return 0, errGRPCPort
		}
	}
	return count, err
}

// unsentError is the error of an attempt that has certainly reached no coordinator.
type unsentError struct{ cause error }

func (u unsentError) Error() string { return u.cause.Error() }
func (u unsentError) Unwrap() error { return u.cause }

// asFinal returns the public error for a request of which no attempt has had an effect.
func (u unsentError) asFinal(xid, host string) error {
	detail := fmt.Sprintf("the request has not reached the coordinator at %s: %v", host, u.cause)
	return &RequestRefusedError{Xid: xid, Code: "COORDINATOR_UNAVAILABLE", Detail: detail}
}

// do sends one attempt, and returns an unsentError if it has got no connection to an HTTP server.
func (c *Client) do(request *http.Request) (*http.Response, error) {
	client, err := c.httpClient(request)
	if err != nil {
		return nil, unsentError{err}
	}
	var isTraced atomic.Bool // the application's own transport may ignore the trace
	var connection atomic.Pointer[net.Conn]
	isTraced.Store(c.HTTP == nil)
	response, err := client.Do(request.WithContext(httptrace.WithClientTrace(request.Context(), &httptrace.ClientTrace{
		GetConn: func(string) { isTraced.Store(true) },
		GotConn: func(info httptrace.GotConnInfo) { connection.Store(&info.Conn) },
	})))
	switch used := connection.Load(); {
	case err == nil && strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc"):
		_ = response.Body.Close()
		return nil, unsentError{errGRPCPort}
	case err == nil:
		return response, nil
	case used == nil && isTraced.Load():
		return nil, unsentError{err}
	case used != nil:
		if plain, isPlain := (*used).(*greetedConn); isPlain && plain.isGRPC.Load() {
			return nil, unsentError{errGRPCPort}
		}
	}
	return nil, err
}

// httpClient returns the HTTP client for one attempt of a request.
func (c *Client) httpClient(request *http.Request) (client http.Client, err error) {
	switch {
	case c.HTTP != nil:
		client = *c.HTTP
	case c.CAFile != "" && request.URL.Scheme == "https":
		known, _ := authorities.LoadOrStore(c.CAFile, &authority{file: c.CAFile})
		client.Transport, err = known.(*authority).currentTransport()
	default:
		client.Transport = ownTransport()
	}
	// A redirect could turn the request into a GET, whose status 200 confirms nothing.
	client.CheckRedirect = func(*http.Request, []*http.Request) error {
		return http.ErrUseLastResponse
	}
	return client, err
}

// authorities has an *authority for each file, so that short-lived clients share their connections.
var authorities sync.Map

// authority has the transport for the last valid content of a file with certificates.
type authority struct {
	file string

	mutex     sync.Mutex
	content   []byte
	transport *http.Transport
}

// currentTransport reads the file. It fails only if the file has never been valid, because a renewal
// may remove or empty it for a moment.
func (a *authority) currentTransport() (*http.Transport, error) {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if err := a.reload(); a.transport == nil {
		return nil, fmt.Errorf("trypact: TRYPACT_CA must name a readable file with certificates in PEM: %w", err)
	}
	return a.transport, nil
}

func (a *authority) reload() error {
	content, err := os.ReadFile(a.file)
	if err != nil || a.transport != nil && bytes.Equal(content, a.content) {
		return err
	}
	certificates := asciiOf(content)
	roots := x509.NewCertPool()
	// A file that is half written would lack its later certificates.
	isWhole := bytes.Count(certificates, []byte("-----BEGIN ")) == bytes.Count(certificates, []byte("-----END "))
	if !isWhole || !roots.AppendCertsFromPEM(certificates) {
		return fmt.Errorf("%s has no certificate, or an incomplete one", a.file)
	}
	if a.transport != nil {
		a.transport.CloseIdleConnections()
	}
	a.content = content
	a.transport = ownTransport().Clone()
	if a.transport.TLSClientConfig == nil {
		a.transport.TLSClientConfig = &tls.Config{}
	}
	a.transport.TLSClientConfig.RootCAs = roots
	return nil
}

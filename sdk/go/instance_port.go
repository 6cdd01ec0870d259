package trypact

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
)

// instancePort is the port of [Participant.Start], with the address at which the coordinator calls it.
type instancePort struct {
	listener    net.Listener
	coordinator *url.URL
	host        string // empty for this machine's address on the route to the coordinator
	port        string
}

// openPort listens as [Participant.Listen] and [Participant.Advertise] describe.
func openPort(coordinator *url.URL, listen, advertise string) (*instancePort, error) {
	listen, advertise = strings.TrimSpace(listen), strings.TrimSpace(advertise)
	if listen == "" {
		listen = ":0"
		if host := coordinator.Hostname(); host == "localhost" || net.ParseIP(host).IsLoopback() {
			listen = "127.0.0.1:0"
		}
	}
	host, first, last, err := parseListen(listen)
	if err != nil {
		return nil, err
	}
	opened := &instancePort{coordinator: coordinator}
	if opened.host, opened.port, err = parseAdvertise(advertise); err != nil {
		return nil, err
	}
	if opened.port != "" && (first == 0 || first != last) {
		return nil, fmt.Errorf("trypact: TRYPACT_PARTICIPANT_ADVERTISE has a port, so "+
			"TRYPACT_PARTICIPANT_LISTEN must have one fixed port, got %q", listen)
	}
	if opened.host == "" && !net.ParseIP(host).IsUnspecified() {
		opened.host = host
	}
	for port := first; port <= last; port++ {
		if opened.listener, err = net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(port))); err == nil {
			if opened.port == "" {
				_, opened.port, _ = net.SplitHostPort(opened.listener.Addr().String())
			}
			return opened, nil
		}
	}
	return nil, fmt.Errorf("trypact: no port of %s can be opened; change TRYPACT_PARTICIPANT_LISTEN: %w", listen, err)
}

func parseListen(listen string) (host string, first, last int, err error) {
	host, ports, err := net.SplitHostPort(listen)
	from, to, isRange := strings.Cut(ports, "-")
	if !isRange {
		to = from
	}
	first, firstErr := strconv.Atoi(from)
	last, lastErr := strconv.Atoi(to)
	if err != nil || firstErr != nil || lastErr != nil || first > last || last > 65535 || isRange && first == 0 {
		return "", 0, 0, fmt.Errorf(
			"trypact: TRYPACT_PARTICIPANT_LISTEN must be HOST:PORT or HOST:FIRST-LAST, got %q", listen)
	}
	return host, first, last, nil
}

func parseAdvertise(advertise string) (host, port string, err error) {
	if advertise == "" {
		return "", "", nil
	}
	if ip := net.ParseIP(advertise); ip != nil && ip.To4() == nil {
		advertise = "[" + advertise + "]"
	}
	parts, err := url.Parse("//" + advertise)
	if err != nil || parts.Host != advertise || parts.Hostname() == "" || net.ParseIP(parts.Hostname()).IsUnspecified() {
		// The value is not shown, because a URL may have a password.
		return "", "", errAdvertise
	}
	return parts.Hostname(), parts.Port(), nil
}

var errAdvertise = errors.New("trypact: TRYPACT_PARTICIPANT_ADVERTISE must be the HOST or HOST:PORT " +
	"at which the coordinator reaches this process")

// instanceURL returns the URL at which the coordinator calls this port. It is called with the
// heartbeats until it succeeds, because the coordinator's name may not resolve at the start.
func (p *instancePort) instanceURL(ctx context.Context) (string, error) {
	host := p.host
	if host == "" {
		// Connecting a UDP socket selects a route, and sends no packet.
		target := net.JoinHostPort(p.coordinator.Hostname(), defaultPorts[p.coordinator.Scheme])
		route, err := new(net.Dialer).DialContext(ctx, "udp", target)
		if err != nil {
			return "", fmt.Errorf("no route leads to the coordinator; check TRYPACT_URL, "+
				"or set TRYPACT_PARTICIPANT_ADVERTISE: %w", err)
		}
		defer route.Close()
		host = route.LocalAddr().(*net.UDPAddr).IP.String()
	}
	return p.coordinator.Scheme + "://" + net.JoinHostPort(host, p.port) + "/trypact", nil
}

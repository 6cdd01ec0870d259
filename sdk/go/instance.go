package trypact

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	registrationWait = 5 * time.Second
	// The time that running calls get at a stop, within the 30 s of Kubernetes.
	drainTimeout = 20 * time.Second
)

// Start serves the participant on a port of its own, and keeps it registered until stop is called.
// Call stop after your own server has shut down, because its last requests still need the handlers.
// It deregisters the instance, and then waits up to 20 s for the running calls.
//
// Start returns when the coordinator has accepted the instance, or else after 5 s, and then logs the
// cause and keeps trying; see [Participant.IsRegistered]. It fails only if it could never succeed.
// If the URL of p.Client has https, so has this port, with a certificate that is created in memory
// and sent with the registration.
//
// The field Listen selects the port, and Advertise the address that the coordinator calls.
func (p *Participant[Tx]) Start() (stop func(), err error) {
	coordinator, err := p.Client.parseURL()
	if err != nil {
		return nil, err
	}
	port, err := openPort(coordinator, p.Listen, p.Advertise)
	if err != nil {
		return nil, err
	}
	listener := port.listener
	var certificate string
	if coordinator.Scheme == "https" {
		listener, certificate, err = withSelfSignedTLS(listener)
	}
	var registrations []*registration
	if err == nil {
		registrations, err = p.newRegistrations(port.instanceURL, certificate)
	}
	if err != nil {
		_ = port.listener.Close()
		return nil, err
	}
	drain := p.serveOn(listener)
	ctx, deregister := context.WithCancel(context.Background())
	deregistered := make(chan struct{})
	go func() {
		defer close(deregistered)
		runAll(ctx, registrations)
	}()
	for began := time.Now(); !p.IsRegistered() && time.Since(began) < registrationWait; {
		time.Sleep(listenPoll)
	}
	return sync.OnceFunc(func() {
		deregister()
		<-deregistered
		drain()
	}), nil
}

// serveOn serves calls until drain is called, which waits for the running calls.
func (p *Participant[Tx]) serveOn(listener net.Listener) (drain func()) {
	server := &http.Server{
		Handler:     p,
		ReadTimeout: 30 * time.Second,
		IdleTimeout: 5 * time.Minute,
		// The server's errors are logged only for debugging, because each TCP probe fails the TLS
		// handshake.
		ErrorLog: slog.NewLogLogger(p.Logger.Handler(), slog.LevelDebug),
	}
	go func() {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			p.Logger.Error("trypact: the participant's port has failed", "error", err)
		}
	}()
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			_ = server.Close()
		}
	}
}

// withSelfSignedTLS wraps a listener in TLS with a new certificate, which it returns in PEM. The
// certificate is no authority, so the coordinator trusts only this key, which never leaves the
// process and therefore needs no expiry.
func withSelfSignedTLS(listener net.Listener) (net.Listener, string, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, "", err
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		// The subject is unique, because OpenSSL looks up the certificates of a shared address by
		// it.
		Subject:               pkix.Name{CommonName: "trypact-" + randomHex(16)},
		NotBefore:             time.Unix(0, 0),
		NotAfter:              time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		return nil, "", err
	}
	config := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		MinVersion:   tls.VersionTLS12,
	}
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	return tls.NewListener(listener, config), string(certificate), nil
}

package raftlock

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"math/big"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"
)

// listenOn skips the test on a host without this address, except in CI.
func listenOn(t *testing.T, host string) net.Listener {
	listener, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	if err != nil && os.Getenv("CI") != "true" {
		t.Skip(err)
	}
	wantError(t, err, nil)
	return listener
}

// certify returns the settings of a server whose certificate is for n1.test and ip, and those of its clients.
func certify(t *testing.T, ip string) (server, client *tls.Config) {
	public, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"n1.test"}, IPAddresses: []net.IP{net.ParseIP(ip)}, NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	wantError(t, err, nil)
	certificate, _ := x509.ParseCertificate(der)
	client = &tls.Config{RootCAs: x509.NewCertPool()}
	client.RootCAs.AddCert(certificate)
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}, client
}

func TestIPv6EndpointsAreParsed(t *testing.T) {
	for text, isLoopback := range map[string]bool{
		"[::1]:1": true, "[0:0:0:0:0:0:0:1]:1": true, "[::]:1": false, "[1::1]:1": false, "[fe80::1%enP1]:1": false,
	} {
		one, err := Config{}.endpoint(text)
		want(t, [2]any{one.String(), err}, [2]any{text, nil})
		_, err = Config{AuthToken: "secret"}.endpoint(text)
		want(t, err == nil, isLoopback)
	}
	for _, text := range []string{"::1", "fd00::1", "[::1]", "[fd00:1]:1"} {
		_, err := Config{}.endpoint(text)
		wantError(t, err, ErrInvalid, "[IPv6 address]:port")
	}
}

func TestServerIsReachedOnEitherFamily(t *testing.T) {
	t.Parallel()
	serverTLS, clientTLS := certify(t, "::1")
	for name, test := range map[string]struct{ listens, host, resolved string }{
		"address":          {"::1", "::1", ""},
		"zone":             {"::1", "::1%1", ""},
		"only AAAA":        {"::1", "n1.test", "::1"},
		"only IPv6 serves": {"::1", "n1.test", "127.0.0.1 ::1"},
		"only IPv4 serves": {"127.0.0.1", "n1.test", "::1 127.0.0.1"},
	} {
		t.Run(name, func(t *testing.T) {
			for server, trust := range map[*tls.Config]*tls.Config{nil: nil, serverTLS: clientTLS} {
				f := serveOn(t, listenOn(t, test.listens), nil, server)
				_, port, _ := net.SplitHostPort(f.Listener.Addr().String())
				client := configure(t, Config{Endpoints: net.JoinHostPort(test.host, port), TLSConfig: trust})
				client.cluster.resolve = func(context.Context, string, string) (ips []netip.Addr, _ error) {
					for _, ip := range strings.Fields(test.resolved) {
						ips = append(ips, netip.MustParseAddr(ip))
					}
					return ips, nil
				}
				wantError(t, mustLock(t, client).Release(), nil)
				want(t, next(t, f.seen["Lock"]).http.Host, f.Listener.Addr().String())
			}
		})
	}
}

func TestCertificateMustHaveTheIPv6Address(t *testing.T) {
	t.Parallel()
	serverTLS, clientTLS := certify(t, "::2")
	endpoint := serveOn(t, listenOn(t, "::1"), nil, serverTLS).Listener.Addr().String()
	client := configure(t, Config{Endpoints: endpoint, TLSConfig: clientTLS})
	eventually(t, func() bool {
		text := causes(t, client).Error()
		return strings.Contains(text, endpoint+": ") && strings.Contains(text, "not ::1")
	})
}

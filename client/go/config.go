package raftlock

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Config configures a [Client]. Empty fields default to environment variables.
type Config struct {
	// Endpoints is a comma-separated list of servers, such as "n1:50051,[fd00::2]:50051". Each
	// address that a DNS name resolves to counts as one server. All must belong to one cluster. For
	// a slice, use [Endpoints]. Defaults to RAFTLOCK_ENDPOINTS.
	Endpoints string
	// TLS is the path of a certificate directory containing ca.crt, and optionally tls.crt and
	// tls.key (for mTLS) and crl.pem. New connections pick up changed files. Defaults to
	// RAFTLOCK_TLS, unless TLSConfig is set.
	TLS string
	// AuthToken is the auth token to send to the servers. It requires TLS unless all endpoints are
	// loopback addresses. If AuthTokenFile is also empty, AuthToken defaults to
	// RAFTLOCK_AUTH_TOKEN.
	AuthToken string
	// AuthTokenFile is the path of a file containing the auth token, and takes precedence over
	// AuthToken. Changes to the file take effect within a second. If AuthToken is also empty,
	// AuthTokenFile defaults to RAFTLOCK_AUTH_TOKEN_FILE.
	AuthTokenFile string
	// Owner is the holder name that other clients see. It does not have to be unique. Defaults to
	// host:pid.
	Owner string

	// TLSConfig enables TLS with certificates from memory, and cannot be combined with TLS. If its
	// RootCAs is nil, the system's roots are used. The server's certificate must name the
	// endpoint's host, or ServerName if that is set. InsecureSkipVerify is rejected.
	TLSConfig *tls.Config
	// TTL is the default for the [TTL] option. Defaults to 30 seconds.
	TTL time.Duration
	// MaxHold is the default for the [MaxHold] option. Defaults to no limit.
	MaxHold time.Duration
	// ConnectTimeout is how long a call tries to reach a server before it fails with
	// [ErrUnavailable]. It should be longer than a leader election. It does not apply to renewals,
	// releases or [Client.Close], and [Client.Lead] retries after it. Defaults to 5 seconds.
	ConnectTimeout time.Duration
	// Logger receives lost locks as warnings, failovers at info level, and other events at debug
	// level. Defaults to [slog.Default].
	Logger *slog.Logger
	// Hook receives the client's events, for example to update metrics. See [HookFunc].
	Hook Hook
}

// Endpoints formats a list of servers for [Config.Endpoints].
func Endpoints(servers ...string) string { return strings.Join(servers, ",") }

// String formats the configuration without the auth token.
func (c Config) String() string {
	return fmt.Sprintf(
		"raftlock.Config{Endpoints:%q, TLS:%q, AuthTokenFile:%q, Owner:%q}",
		c.Endpoints,
		c.TLS,
		c.AuthTokenFile,
		c.Owner,
	)
}

// GoString formats the configuration without the auth token.
func (c Config) GoString() string { return c.String() }

// LogValue implements [slog.LogValuer], so that structured logs also omit the auth token.
func (c Config) LogValue() slog.Value { return slog.StringValue(c.String()) }

func (c Config) withDefaults() Config {
	c.Endpoints = cmp.Or(c.Endpoints, os.Getenv("RAFTLOCK_ENDPOINTS"))
	if !c.hasTLS() {
		c.TLS = os.Getenv("RAFTLOCK_TLS")
	}
	if !c.hasToken() {
		c.AuthToken = os.Getenv("RAFTLOCK_AUTH_TOKEN")
		c.AuthTokenFile = os.Getenv("RAFTLOCK_AUTH_TOKEN_FILE")
	}
	host, _ := os.Hostname()
	c.Owner = cmp.Or(c.Owner, fmt.Sprintf("%.200s:%d", cmp.Or(host, "localhost"), os.Getpid()))
	return c
}

func (c Config) hasTLS() bool { return c.TLS != "" || c.TLSConfig != nil }

func (c Config) hasToken() bool { return c.AuthToken != "" || c.AuthTokenFile != "" }

// endpoint is a configured name or address.
type endpoint struct {
	host string
	port uint16
}

func (e endpoint) String() string { return net.JoinHostPort(e.host, strconv.Itoa(int(e.port))) }

func (c Config) endpoints() ([]endpoint, error) {
	var all []endpoint
	for text := range strings.SplitSeq(c.Endpoints, ",") {
		if text = trim(text); text == "" {
			continue
		}
		one, err := c.endpoint(text)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(all, one) {
			all = append(all, one)
		}
	}
	if len(all) == 0 {
		return nil, invalid("no endpoints configured: set Config.Endpoints or RAFTLOCK_ENDPOINTS to host:port")
	}
	return all, nil
}

func (c Config) endpoint(text string) (endpoint, error) {
	if strings.Contains(text, "@") { // the error omits the endpoint, which may contain a password
		return endpoint{}, invalid("endpoints must not contain credentials (@); use host:port")
	}
	const malformed = "is not a valid address; use host:port or [IPv6 address]:port, and separate endpoints with commas"
	wrong := func(why string) (endpoint, error) {
		return endpoint{}, invalid("endpoint %q %s", text, why)
	}
	link := strings.TrimSuffix(text, "/")
	if !strings.Contains(link, "://") {
		link = "//" + link
	}
	if !strings.Contains(link, "%25") {
		// URLs require the % before an IPv6 zone to be escaped.
		link = strings.Replace(link, "%", "%25", 1)
	}
	u, err := url.Parse(link)
	if err != nil {
		return wrong(malformed)
	}
	hasSuffix := u.Path+u.RawQuery+u.Fragment != ""
	isKnownScheme := slices.Contains([]string{"", "http", "https"}, u.Scheme)
	if u.Hostname() == "" || hasSuffix || !isKnownScheme {
		return wrong(malformed)
	}
	host := u.Hostname()
	address, notAddress := netip.ParseAddr(host)
	if notAddress != nil { // only host names are lowercased, because an IPv6 zone is case-sensitive
		host = strings.ToLower(host)
	}
	isLoopback := host == "localhost" || address.IsLoopback()
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	switch {
	case notAddress != nil && strings.ContainsAny(host, ":%"):
		return wrong(malformed)
	case err != nil || port == 0:
		return wrong("has no valid port; use host:port or [IPv6 address]:port")
	case u.Scheme == "http" && c.hasTLS():
		return wrong("uses http://, but TLS is configured; use https:// or omit the scheme")
	case u.Scheme == "https" && !c.hasTLS():
		return wrong("requires TLS; set Config.TLS or RAFTLOCK_TLS to a directory containing ca.crt, or set Config.TLSConfig")
	case c.hasToken() && !c.hasTLS() && !isLoopback:
		return wrong("is not a loopback address, so the auth token requires TLS; set Config.TLS or RAFTLOCK_TLS")
	}
	return endpoint{host, uint16(port)}, nil
}

// byteOrderMark is the prefix that some Windows editors add to text files.
const byteOrderMark = "\uFEFF"

func trim(text string) string { return strings.TrimSpace(strings.TrimPrefix(text, byteOrderMark)) }

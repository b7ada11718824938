package raftlock

import (
	"cmp"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
)

// Config has the settings of a client. Empty fields come from the environment.
type Config struct {
	// Endpoints names all servers, as "n1:50051,n2:50051". Each address of a DNS name counts as one server.
	// Default: RAFTLOCK_ENDPOINTS.
	Endpoints string
	// TLS is a folder with ca.crt, and perhaps tls.crt, tls.key and crl.pem. New connections use changed files.
	// Default: RAFTLOCK_TLS.
	TLS string
	// AuthToken is shown to the servers. It needs TLS, except for servers on this machine.
	// Default, if AuthTokenFile is empty too: RAFTLOCK_AUTH_TOKEN.
	AuthToken string
	// AuthTokenFile contains the token, and wins over AuthToken. A change is in use after a second.
	// Default, if AuthToken is empty too: RAFTLOCK_AUTH_TOKEN_FILE.
	AuthTokenFile string
	// Owner is what others see as the holder. It need not be unique. Default: host:pid.
	Owner string
}

// String leaves the token out.
func (c Config) String() string {
	return fmt.Sprintf("raftlock.Config{Endpoints:%q, TLS:%q, AuthTokenFile:%q, Owner:%q}", c.Endpoints, c.TLS, c.AuthTokenFile, c.Owner)
}

// GoString leaves the token out.
func (c Config) GoString() string { return c.String() }

// LogValue leaves the token out. A log in JSON does not use String.
func (c Config) LogValue() slog.Value { return slog.StringValue(c.String()) }

func (c Config) withDefaults() Config {
	c.Endpoints = cmp.Or(c.Endpoints, os.Getenv("RAFTLOCK_ENDPOINTS"))
	c.TLS = cmp.Or(c.TLS, os.Getenv("RAFTLOCK_TLS"))
	if !c.hasToken() {
		c.AuthToken, c.AuthTokenFile = os.Getenv("RAFTLOCK_AUTH_TOKEN"), os.Getenv("RAFTLOCK_AUTH_TOKEN_FILE")
	}
	host, _ := os.Hostname()
	c.Owner = cmp.Or(c.Owner, fmt.Sprintf("%.200s:%d", cmp.Or(host, "localhost"), os.Getpid()))
	return c
}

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
		return nil, invalid("no endpoint: set Config.Endpoints or RAFTLOCK_ENDPOINTS to host:port")
	}
	return all, nil
}

func (c Config) endpoint(text string) (endpoint, error) {
	if strings.Contains(text, "@") { // not quoted: it may have a password
		return endpoint{}, invalid("an endpoint contains @; write host:port")
	}
	wrong := func(why string) (endpoint, error) { return endpoint{}, invalid("endpoint %q %s", text, why) }
	link := strings.TrimSuffix(text, "/")
	if !strings.Contains(link, "://") {
		link = "//" + link
	}
	u, err := url.Parse(link)
	if err != nil || u.Hostname() == "" || u.Path+u.RawQuery+u.Fragment != "" || !slices.Contains([]string{"", "http", "https"}, u.Scheme) {
		return wrong("is no address; write host:port, with commas between several")
	}
	host := strings.ToLower(u.Hostname())
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	switch {
	case err != nil || port == 0:
		return wrong("has no port; write host:port")
	case u.Scheme == "http" && c.TLS != "":
		return wrong("is without TLS, but the client has a TLS folder")
	case u.Scheme == "https" && c.TLS == "":
		return wrong("needs a TLS folder with the file ca.crt")
	case c.hasToken() && c.TLS == "" && host != "localhost" && !net.ParseIP(host).IsLoopback():
		return wrong("is on another machine, and the client shows its token there only with TLS")
	}
	return endpoint{host, uint16(port)}, nil
}

// byteOrderMark is what editors of Windows put in front of a text.
const byteOrderMark = "\uFEFF"

func trim(text string) string { return strings.TrimSpace(strings.TrimPrefix(text, byteOrderMark)) }

package raftlock

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	readInterval = time.Second            // the minimum time between two reads of the files
	readLimit    = 100 * time.Millisecond // a file system that hangs must not stop renewals
	// tokenBytesMax leaves room for the other headers. Servers discard a request with more than 16
	// KiB of headers, without saying why.
	tokenBytesMax = 15 * 1024
)

// credentials provide the current auth token and TLS settings. Each function is nil if that setting
// is not configured.
type credentials struct {
	token func() string
	tls   func() *tls.Config

	reloads []*reloadStatus
}

func loadCredentials(config Config) (c credentials, err error) {
	if config.hasToken() {
		status := &reloadStatus{path: config.AuthTokenFile, logger: config.Logger}
		c.reloads = append(c.reloads, status)
		if c.token, err = reloading(config.readToken, status); err != nil {
			return c, invalid("%w", err)
		}
	}
	switch {
	case config.TLSConfig == nil:
	case config.TLS != "":
		return c, invalid("Config.TLS and Config.TLSConfig cannot be combined; set one of them")
	case config.TLSConfig.InsecureSkipVerify:
		return c, invalid("Config.TLSConfig must not set InsecureSkipVerify; set RootCAs, and ServerName if necessary")
	default:
		fixed := config.TLSConfig.Clone()
		fixed.MinVersion = tls.VersionTLS13
		fixed.NextProtos = []string{"h2"}
		c.tls = func() *tls.Config { return fixed }
	}
	if config.TLS != "" {
		folder := tlsFolder{path: config.TLS}
		status := &reloadStatus{path: config.TLS, logger: config.Logger}
		c.reloads = append(c.reloads, status)
		if c.tls, err = reloading(folder.read, status); err != nil {
			return c, invalid("certificate directory %s: %w", config.TLS, err)
		}
	}
	return c, nil
}

// reloadFailures describes the files whose last reload failed.
func (c credentials) reloadFailures() (failures []string) {
	for _, status := range c.reloads {
		if failure := status.failure.Load(); failure != nil {
			failures = append(failures, *failure)
		}
	}
	return failures
}

// explainRejection adds the failed reloads to an authentication error, which they may have caused.
func (c credentials) explainRejection(err error) error {
	if refusal(err).Code != "unauthenticated" {
		return err
	}

	explained := refusal(err)
	for _, failure := range c.reloadFailures() {
		explained.Message += "; " + failure
	}
	return &explained
}

// reloadStatus tracks the reloads of the auth token file or the certificate directory.
type reloadStatus struct {
	// path is safe to show after the first read, which proves that it is not a misplaced token.
	path   string
	logger *slog.Logger // may be nil

	failure        atomic.Pointer[string] // nil unless the last reload failed
	failuresInARow int
}

// record notes the result of a reload. It must not be called concurrently.
func (s *reloadStatus) record(err error) {
	if err == nil {
		s.failure.Store(nil)
		s.failuresInARow = 0
		return
	}

	failure := fmt.Sprintf("cannot reload %s: %v", s.path, err)
	s.failure.Store(&failure)

	// A single failure may be a half-written file. A logger that blocks must not stop renewals.
	s.failuresInARow++
	if s.failuresInARow == 2 {
		logger := cmp.Or(s.logger, slog.Default())
		go logger.Warn("raftlock: continuing with the previous credentials", "error", failure)
	}
}

// reloading reads a value, and returns a getter that rereads it when it is older than readInterval.
// A failed reread keeps the old value, because the files may be half written. Only one read runs at
// a time.
func reloading[T any](read func() (T, error), status *reloadStatus) (func() T, error) {
	var mu sync.Mutex
	var reading context.Context
	value, err := read()
	readAt := now()
	return func() T {
		mu.Lock()
		defer mu.Unlock()
		if reading == nil && now()-readAt >= readInterval {
			ctx, done := context.WithTimeout(context.Background(), readLimit)
			reading = ctx
			go func() {
				defer done()
				fresh, err := read()
				mu.Lock()
				defer mu.Unlock()
				reading = nil
				readAt = now()
				status.record(err)
				if err == nil {
					value = fresh
				}
			}()
		}
		if ctx := reading; ctx != nil {
			mu.Unlock()
			<-ctx.Done()
			mu.Lock()
		}
		return value
	}, err
}

func (c Config) readToken() (string, error) {
	token := c.AuthToken
	what := "the auth token"
	if c.AuthTokenFile != "" {
		content, err := os.ReadFile(c.AuthTokenFile)
		if err != nil {
			// Unwrapping drops the path, which may be an auth token that was set there by mistake.
			return "", fmt.Errorf("cannot read the auth token file: %w", errors.Unwrap(err))
		}
		token = string(content)
		what = "the auth token file " + c.AuthTokenFile
	}
	token = trim(token)
	if token == "" {
		return "", fmt.Errorf("%s is empty", what)
	}
	if strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", fmt.Errorf("%s must be a single line of printable ASCII", what)
	}
	if len(token) > tokenBytesMax {
		return "", fmt.Errorf(
			"%s is too long: %d bytes do not fit in a request header", what, len(token),
		)
	}
	return token, nil
}

type tlsFolder struct {
	path  string
	inUse map[string][]byte
}

func (f *tlsFolder) read() (*tls.Config, error) {
	files := map[string][]byte{}
	for _, name := range []string{"ca.crt", "tls.crt", "tls.key", "crl.pem"} {
		content, err := os.ReadFile(filepath.Join(f.path, name))
		// An optional file that has disappeared is an error, because the directory may be in the
		// middle of an update.
		if errors.Is(err, os.ErrNotExist) && name != "ca.crt" && f.inUse[name] == nil {
			continue
		} else if err != nil {
			return nil, err
		}
		files[name] = alignPEM(content)
	}
	config := &tls.Config{
		RootCAs:    x509.NewCertPool(),
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{"h2"},
	}
	if !config.RootCAs.AppendCertsFromPEM(files["ca.crt"]) {
		return nil, errors.New("ca.crt contains no PEM certificate")
	}
	switch chain, key := files["tls.crt"], files["tls.key"]; {
	case (chain == nil) != (key == nil):
		return nil, errors.New("tls.crt and tls.key must both be present, or neither")
	case bytes.Contains(key, []byte("ENCRYPTED")):
		return nil, errors.New("tls.key is encrypted; decrypt it with `openssl pkey -in tls.key`")
	case chain != nil:
		pair, err := tls.X509KeyPair(chain, key)
		if err != nil {
			return nil, fmt.Errorf("tls.crt and tls.key: %w", err)
		}
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &pair, nil
		}
	}
	if content, found := files["crl.pem"]; found {
		lists, err := parseRevocationLists(content)
		if err != nil {
			return nil, fmt.Errorf("crl.pem: %w", err)
		}
		config.VerifyConnection = lists.check
	}
	f.inUse = files
	return config, nil
}

var (
	pemEndMarker = regexp.MustCompile(`-----END [^-\n]*-----`)
	pemIndent    = regexp.MustCompile(`(?m)^[ \t\x{FEFF}]+`)
	pemListStart = regexp.MustCompile(`(?m)^-----BEGIN X509 CRL`)
)

// alignPEM moves every block to the start of a line, unless it is commented out. pem.Decode would
// silently skip a block that is indented, or that `cat` has put after the previous block's end
// marker or a byte order mark.
func alignPEM(content []byte) []byte {
	separated := pemEndMarker.ReplaceAll(content, []byte("$0\n"))
	// The result must not be nil, which stands for a missing file.
	return append(pemIndent.ReplaceAll(separated, nil), '\n')
}

type revocationLists []*x509.RevocationList

func parseRevocationLists(content []byte) (lists revocationLists, _ error) {
	for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "X509 CRL" {
			continue
		}
		list, err := x509.ParseRevocationList(block.Bytes)
		if err != nil {
			return nil, err
		}
		lists = append(lists, list)
	}
	// pem.Decode skips corrupt blocks, which would silently drop their revocations.
	if len(lists) == 0 || len(lists) != len(pemListStart.FindAll(content, -1)) {
		return nil, errors.New("expected one or more complete PEM revocation lists")
	}
	return lists, nil
}

// check rejects a revoked server certificate. The lists come from the same directory as ca.crt, so
// they are trusted without checking their dates or signatures.
func (lists revocationLists) check(state tls.ConnectionState) error {
	for _, chain := range state.VerifiedChains {
		for _, certificate := range chain {
			if lists.revoke(certificate) {
				return errors.New("server certificate is revoked in crl.pem")
			}
		}
	}
	return nil
}

func (lists revocationLists) revoke(certificate *x509.Certificate) bool {
	for _, list := range lists {
		for _, entry := range list.RevokedCertificateEntries {
			if entry.SerialNumber.Cmp(certificate.SerialNumber) == 0 && bytes.Equal(list.RawIssuer, certificate.RawIssuer) {
				return true
			}
		}
	}
	return false
}

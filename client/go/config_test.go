package raftlock

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"log/slog"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestEndpointsAsPeopleWriteThem(t *testing.T) {
	t.Setenv("RAFTLOCK_ENDPOINTS", " HTTP://N1:1/ , n1:1,,[::1]:2\r\n")
	endpoints, err := Config{}.withDefaults().endpoints()
	wantError(t, err, nil)
	want(t, fmt.Sprint(endpoints), "[n1:1 [::1]:2]")
	for cause, config := range map[string]Config{
		"no endpoints":                 {},
		"no valid port":                {Endpoints: "n1"},
		"commas":                       {Endpoints: "n1:1 n2:1"},
		"must not contain credentials": {Endpoints: "http://ann@n1:1"},
		"requires TLS; set Config.TLS or RAFTLOCK_TLS to": {Endpoints: "https://n1:1"},
		"uses http://":            {Endpoints: "http://n1:1", TLS: "folder"},
		"auth token requires TLS": {Endpoints: "n1:1", AuthToken: "secret"},
	} {
		_, err := config.endpoints()
		wantError(t, err, ErrInvalid, cause)
		want(t, strings.Contains(fmt.Sprintf("%+v %#v %v", config, config, err), "secret"), false)
	}
}

func TestWrongOptionsAreNamed(t *testing.T) {
	client := connect(t, serve(t, nil))
	for cause, option := range map[string]Option{
		"30ns": TTL(30), "duplicate": Also("a"), "UTF-8": Also("\xff"), "64": Also(make([]string, 64)...),
		"0 of 0": Permits(0, 0), "4096": Metadata("k", strings.Repeat("v", 4096)),
		"MaxHold": MaxHold(5), "60s": LockDelay(61 * time.Second), "got -1s": LockDelay(-time.Second),
	} {
		_, err := client.Lock(t.Context(), "a", option)
		wantError(t, err, ErrInvalid, cause)
	}
	_, err := client.Once(t.Context(), "a", 0, nil)
	wantError(t, err, ErrInvalid, "keep")
	_, err = client.Once(t.Context(), "a", time.Hour, nil, Shared())
	wantError(t, err, ErrInvalid, "exclusive")
}

func TestExplicitTLSWinsOverTheEnvironmentAndConflictsAreRejected(t *testing.T) {
	t.Setenv("RAFTLOCK_TLS", "missing")
	configure(t, Config{Endpoints: Endpoints("https://127.0.0.1:1", "127.0.0.1:2"), TLSConfig: new(tls.Config), AuthToken: "secret"})
	for cause, config := range map[string]Config{
		"cannot be combined": {TLSConfig: new(tls.Config), TLS: "folder"},
		"InsecureSkipVerify": {TLSConfig: &tls.Config{InsecureSkipVerify: true}},
		"got 30ns":           {TLSConfig: new(tls.Config), TTL: 30},
		"ConnectTimeout":     {TLSConfig: new(tls.Config), ConnectTimeout: 5},
	} {
		config.Endpoints = "127.0.0.1:1"
		_, err := New(config)
		wantError(t, err, ErrInvalid, cause)
	}
}

func TestClientWideDefaults(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"GetLock": noLeader})
	config := Config{Endpoints: f.URL, TTL: time.Hour, MaxHold: time.Minute, ConnectTimeout: 100 * time.Millisecond, Hook: HookFunc(func(Event) {})}
	want(t, config, config) // Config must remain comparable
	client := configure(t, config)
	want(t, mustLock(t, client).Remaining() <= time.Minute, true)
	want(t, next(t, f.seen["Lock"]).TTLMs, 3_600_000)
	want(t, mustLock(t, client, MaxHold(0)).Remaining() > time.Minute, true)
	want(t, client.cluster.connectTimeout, config.ConnectTimeout)
	_, err := client.Get(within(t, long), "a")
	wantError(t, err, ErrUnavailable)
}

// save writes a file like a Windows editor, with a byte order mark and CRLF line endings.
func save(t *testing.T, path string, content []byte) {
	content = append([]byte(byteOrderMark), bytes.ReplaceAll(content, []byte("\n"), []byte("\r\n"))...)
	wantError(t, os.WriteFile(path, content, 0o600), nil)
}

func eventually(t *testing.T, holds func() bool) {
	t.Helper()
	for began := time.Now(); !holds(); time.Sleep(20 * time.Millisecond) {
		want(t, time.Since(began) < long, true)
	}
}

func TestTokenFileWinsAndIsReadAgain(t *testing.T) {
	t.Parallel()
	f, file := serve(t, nil), filepath.Join(t.TempDir(), "token")
	save(t, file, []byte("one\n"))
	client := configure(t, Config{Endpoints: f.URL, AuthToken: "other", AuthTokenFile: file})
	shown := func() string {
		client.Get(t.Context(), "a")
		return next(t, f.seen["GetLock"]).http.Header.Get("Authorization")
	}
	want(t, shown(), "Bearer one")
	save(t, file, []byte("two\n"))
	eventually(t, func() bool { return shown() == "Bearer two" })
}

func TestTokenMayHave15KiB(t *testing.T) {
	t.Parallel()
	f, token := serve(t, nil), strings.Repeat("x", 15<<10)
	mustLock(t, configure(t, Config{Endpoints: f.URL, AuthToken: token}))
	want(t, next(t, f.seen["Lock"]).http.Header.Get("Authorization") == "Bearer "+token, true)
	_, err := New(Config{Endpoints: f.URL, AuthToken: token + "x"})
	wantError(t, err, ErrInvalid, "is too long: 15361 bytes")
}

func TestTLSChecksTheNameAndANewRevocationList(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	write := func(name, kind string, der []byte, err error) {
		wantError(t, err, nil)
		save(t, filepath.Join(folder, name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	public, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(7), DNSNames: []string{"localhost"}, NotAfter: time.Now().Add(time.Hour),
		SubjectKeyId: []byte{1}, KeyUsage: x509.KeyUsageCRLSign | x509.KeyUsageDigitalSignature,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	write("ca.crt", "CERTIFICATE", der, err)
	write("tls.crt", "CERTIFICATE", der, err)
	f := serveTLS(t, nil, &tls.Config{ClientAuth: tls.RequireAnyClientCert, Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}})
	byAddress := Config{Endpoints: f.URL, TLS: folder}
	_, err = New(byAddress)
	wantError(t, err, ErrInvalid, "tls.crt and tls.key must both be present")

	der, err = x509.MarshalPKCS8PrivateKey(key)
	write("tls.key", "PRIVATE KEY", der, err)
	client := configure(t, Config{Endpoints: strings.Replace(f.URL, "127.0.0.1", "localhost", 1), TLS: folder})
	wantError(t, mustLock(t, client).Release(), nil)
	failsWith := func(client *Client, words string) bool {
		return strings.Contains(fmt.Sprint(causes(t, client)), words)
	}
	inMemory := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: f.TLS.Certificates, ServerName: "localhost"}
	authority, _ := x509.ParseCertificate(f.TLS.Certificates[0].Certificate[0])
	inMemory.RootCAs.AddCert(authority)
	wantError(t, mustLock(t, configure(t, Config{Endpoints: f.URL, TLSConfig: inMemory})).Release(), nil)
	unnamed := inMemory.Clone()
	unnamed.ServerName = ""
	misnamed := configure(t, Config{Endpoints: f.URL, TLSConfig: unnamed})
	eventually(t, func() bool { return failsWith(misnamed, "certificate for 127.0.0.1") })
	stranger := configure(t, byAddress)
	eventually(t, func() bool { return failsWith(stranger, "certificate for 127.0.0.1") })

	revoked := []x509.RevocationListEntry{{SerialNumber: template.SerialNumber, RevocationTime: time.Now()}}
	der, err = x509.CreateRevocationList(rand.Reader, &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: revoked}, template, key)
	write("crl.pem", "X509 CRL", der, err)
	eventually(t, func() bool { f.CloseClientConnections(); return failsWith(client, "revoked") })

	save(t, filepath.Join(folder, "crl.pem"), nil)
	_, err = New(byAddress)
	wantError(t, err, ErrInvalid, "crl.pem")
}

func TestLogInJSONHasNoToken(t *testing.T) {
	var line strings.Builder
	slog.New(slog.NewJSONHandler(&line, nil)).Info("start", "config", Config{AuthToken: "secret"})
	want(t, strings.Contains(line.String(), "secret"), false)
}

package raftlock

import (
	"crypto/tls"
	"encoding/pem"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestAFailedReloadOfTheTokenIsLoggedOnceAndExplainsErrors(t *testing.T) {
	t.Parallel()
	rejected := refuse("unauthenticated", "", "unknown auth token", "")
	f := serve(t, script{"GetLock": rejected, "Renew": rejected})
	file := filepath.Join(t.TempDir(), "token")
	save(t, file, []byte("secret"))
	log := make(logLines, 100)
	logger := log.logger(slog.LevelWarn)
	client := configure(t, Config{Endpoints: f.URL, AuthTokenFile: file, Logger: logger})
	get := func() error {
		_, err := client.Get(t.Context(), "a")
		return err
	}
	mentionsReload := func() bool { return strings.Contains(get().Error(), "cannot reload") }

	// The first failure may be a half-written file, so it is not logged.
	wantError(t, os.Remove(file), nil)
	eventually(t, mentionsReload)
	want(t, len(log), 0)
	wantError(t, get(), ErrDenied, "unknown auth token", file, "no such file")
	want(t, strings.Contains(get().Error(), "secret"), false)

	eventually(t, func() bool { return mentionsReload() && len(log) > 0 })
	wantLine(t, log, file)
	time.Sleep(readInterval)
	want(t, mentionsReload(), true)

	lock := mustLock(t, client, TTL(3*time.Second))
	next(t, lock.Context().Done())
	wantError(t, lock.Check(), ErrLost, file, "no such file")
	wantLine(t, log, "lock lost")

	save(t, file, []byte("secret"))
	eventually(t, func() bool { return !mentionsReload() })
}

func TestAnEmptyTokenFileIsReportedAsEmpty(t *testing.T) {
	t.Parallel()
	f := serve(t, script{"GetLock": refuse("unauthenticated", "", "unknown auth token", "")})
	file := filepath.Join(t.TempDir(), "token")
	config := Config{Endpoints: f.URL, AuthTokenFile: file}

	save(t, file, []byte("\n"))
	_, err := New(config)
	wantError(t, err, ErrInvalid, file+" is empty")

	// A running client keeps its auth token, because the file may be half written.
	save(t, file, []byte("secret"))
	client := configure(t, config)
	wantError(t, os.Truncate(file, 0), nil)
	eventually(t, func() bool {
		_, err = client.Get(t.Context(), "a")
		return strings.Contains(err.Error(), "cannot reload")
	})
	wantError(t, err, ErrDenied, file+" is empty")

	mustLock(t, client)
	want(t, next(t, f.seen["Lock"]).http.Header.Get("Authorization"), "Bearer secret")
}

func TestAFailedReloadOfACertificateIsLoggedAndExplainsErrors(t *testing.T) {
	t.Parallel()
	f := serveTLS(t, nil, &tls.Config{ClientAuth: tls.RequireAnyClientCert})
	folder := t.TempDir()
	file := filepath.Join(folder, "ca.crt")
	save(t, file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: f.Certificate().Raw}))
	log := make(logLines, 100)
	logger := log.logger(slog.LevelWarn)
	client := configure(t, Config{Endpoints: f.URL, TLS: folder, Logger: logger})

	wantError(t, os.Remove(file), nil)
	eventually(t, func() bool { return causes(t, client) != nil && len(log) > 0 })
	wantLine(t, log, file)
	wantError(t, causes(t, client), ErrUnavailable, file, "no such file")
}

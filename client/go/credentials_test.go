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

package main

// This file creates the client or stub under test, as configured by the DRIVER_… environment variables.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"raftlock"
	"raftlock/raftlocktest"
)

// subject is the client or the stub that the suite tests.
type subject struct {
	locker raftlock.Locker
	close  func() error
	client *raftlock.Client // nil with a stub
	stub   *raftlocktest.Stub
	server *raftlocktest.Server
}

func newSubject() (_ *subject, err error) {
	config := raftlock.Config{
		TTL:            millis(os.Getenv("DRIVER_TTL")),
		MaxHold:        millis(os.Getenv("DRIVER_MAX_HOLD")),
		ConnectTimeout: millis(os.Getenv("DRIVER_CONNECT_TIMEOUT")),
		Logger:         slog.New(slog.DiscardHandler),
	}
	if mode := os.Getenv("DRIVER_EVENTS"); mode != "" {
		config.Hook = hook(mode)
		config.Logger = slog.New(slog.NewTextHandler(logLines{}, &slog.HandlerOptions{Level: slog.LevelWarn}))
	}
	if level, isSet := map[string]slog.Level{"default": slog.LevelInfo, "all": slog.LevelDebug}[os.Getenv("DRIVER_LOG")]; isSet {
		config.Logger = slog.New(slog.NewTextHandler(blockableLog{}, &slog.HandlerOptions{Level: level}))
	}
	if config.TLSConfig, err = tlsConfig(); err != nil {
		return nil, err
	}
	if os.Getenv("DRIVER_STUB") != "" {
		stub := raftlocktest.NewStub(config)
		return &subject{locker: stub, close: stub.Close, stub: stub}, nil
	}
	s := new(subject)
	if os.Getenv("DRIVER_FIXTURE") != "" {
		if s.server, err = raftlocktest.StartServer(context.Background()); err != nil {
			return nil, err
		}
		config.Endpoints = s.server.Endpoint
	}
	if s.client, err = raftlock.New(config); err != nil {
		s.stopServer()
		return nil, err
	}
	s.locker, s.close = s.client, s.client.Close
	return s, nil
}

func (s *subject) stopServer() {
	if s.server != nil {
		s.server.Close()
	}
}

func tlsConfig() (*tls.Config, error) {
	directory := os.Getenv("DRIVER_TLS_PEM")
	if os.Getenv("DRIVER_TLS_SYSTEM") != "" {
		return new(tls.Config), nil
	} else if directory == "" {
		return nil, nil
	}
	authority, readErr := os.ReadFile(filepath.Join(directory, "ca.crt"))
	pair, pairErr := tls.LoadX509KeyPair(filepath.Join(directory, "tls.crt"), filepath.Join(directory, "tls.key"))
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{pair}}
	config.RootCAs.AppendCertsFromPEM(authority)
	return config, errors.Join(readErr, pairErr)
}

func hook(mode string) raftlock.Hook {
	return raftlock.HookFunc(func(e raftlock.Event) {
		if mode == "block" {
			select {}
		}
		switch name := strings.Join(e.Names, ","); e.Kind {
		case raftlock.EventAcquired:
			fmt.Println("event", e.Kind, name, e.Token, e.Waited.Milliseconds())
		case raftlock.EventFailed:
			fmt.Println("event", e.Kind, name, e.Waited.Milliseconds(), e.Failure)
		case raftlock.EventReleased:
			fmt.Println("event", e.Kind, name, e.Token, e.Held.Milliseconds())
		case raftlock.EventLost:
			fmt.Println("event", e.Kind, name, e.Token, e.Held.Milliseconds(), e.Cause, oneLine(e.Err))
		case raftlock.EventSkipped:
			fmt.Println("event", e.Kind, name)
		case raftlock.EventFailover:
			fmt.Println("event", e.Kind, e.Endpoint, oneLine(e.Err))
		}
		if mode == "throw" {
			panic("the hook was told to panic")
		}
	})
}

// logLines prints log records, which slog writes one at a time.
type logLines struct{}

func (logLines) Write(record []byte) (int, error) {
	_, err := fmt.Print("log " + string(record))
	return len(record), err
}

var isLogBlocked atomic.Bool

// blockableLog discards log records.
type blockableLog struct{}

func (blockableLog) Write(record []byte) (int, error) {
	if isLogBlocked.Load() {
		select {}
	}
	return len(record), nil
}

func millis(text string) time.Duration {
	ms, _ := strconv.Atoi(text)
	return time.Duration(ms) * time.Millisecond
}

func oneLine(err error) string { return strings.ReplaceAll(fmt.Sprint(err), "\n", "; ") }

package raftlocktest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestServerFallsBackToIPv6(t *testing.T) {
	defer func(before []string) { loopbacks = before }(loopbacks)
	loopbacks = append([]string{"127.0.0.1:-1"}, loopbacks[1:]...) // fails, as on a host without IPv4
	if _, err := loopback(); err != nil && os.Getenv("CI") != "true" {
		t.Skip(err)
	}
	server, err := StartServer(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	if !strings.HasPrefix(server.Endpoint, "[::1]:") {
		t.Fatalf("got the endpoint %s", server.Endpoint)
	}
}

func TestServerStartsDespiteTheApplicationsCredentials(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")
	t.Setenv("RAFTLOCK_TLS", missing)
	t.Setenv("RAFTLOCK_AUTH_TOKEN_FILE", missing)

	server, err := StartServer(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	server.Close()
}

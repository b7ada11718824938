package raftlocktest

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"raftlock"
	"raftlock/internal/seam"
)

// startLimit is generous, because test machines are often overloaded.
const startLimit = time.Minute

// loopbacks lists the addresses to try, with IPv6 for hosts without IPv4. Only tests change it.
var loopbacks = []string{"127.0.0.1:0", "[::1]:0"}

// Server is a single `raftlock serve` process on loopback, with its data in a temporary directory.
type Server struct {
	// Endpoint is the address for [raftlock.Config.Endpoints]. The server does not use TLS, so
	// clear RAFTLOCK_TLS before you create a client, for example with [testing.T.Setenv].
	Endpoint string

	directory string
	process   *os.Process
	exited    chan struct{}
}

// StartServer starts a server and waits until it serves requests, for up to a minute or until ctx
// is done. It runs the binary that RAFTLOCK_PROGRAM names, or else `raftlock` from PATH. The caller
// must call [Server.Close].
func StartServer(ctx context.Context) (*Server, error) {
	program, err := exec.LookPath(cmp.Or(os.Getenv("RAFTLOCK_PROGRAM"), "raftlock"))
	if err != nil {
		return nil, fmt.Errorf("raftlocktest: %w; install the raftlock binary in PATH, or set RAFTLOCK_PROGRAM to its path", err)
	}
	directory, err := os.MkdirTemp("", "raftlocktest-")
	if err != nil {
		return nil, fmt.Errorf("raftlocktest: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, startLimit)
	defer cancel()
	s := &Server{directory: directory, exited: make(chan struct{})}
	if err := s.start(ctx, program); err != nil {
		s.Close()
		return nil, fmt.Errorf("raftlocktest: cannot start %s: %w", program, err)
	}
	return s, nil
}

// Close kills the server and removes its data. It is safe to call more than once.
func (s *Server) Close() error {
	if s.process != nil {
		s.process.Kill() // fails only if the process has exited
		<-s.exited
	}
	return os.RemoveAll(s.directory)
}

func (s *Server) start(ctx context.Context, program string) error {
	anyPort, err := loopback()
	if err != nil {
		return err
	}
	command := exec.Command(program, "serve", "--data-dir", s.directory, "--allow-volatile-data", "--ballast", "0",
		"--log-format", "json", "--listen", anyPort, "--peer-listen", anyPort, "--http-listen", anyPort)
	// The application's settings must not make this server join a real cluster.
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		return strings.HasPrefix(name, "RAFTLOCK_") ||
			slices.Contains([]string{"NODE_ID", "CLUSTER_NODES", "RUST_LOG"}, name)
	})
	log, err := command.StderrPipe()
	if err != nil {
		return err
	} else if err := command.Start(); err != nil {
		return err
	}
	s.process = command.Process
	listening := make(chan error, 1)
	var endpoint string
	go func() {
		var err error
		endpoint, err = readEndpoint(log)
		listening <- err
		io.Copy(io.Discard, log)
		command.Wait()
		close(s.exited)
	}()
	select {
	case err = <-listening:
	case <-ctx.Done():
		return ctx.Err()
	}
	if err != nil {
		return err
	}
	s.Endpoint = endpoint
	return s.awaitLeader(ctx)
}

// loopback returns the first of loopbacks on which this host can listen.
func loopback() (string, error) {
	var failures error
	for _, address := range loopbacks {
		listener, err := net.Listen("tcp", address)
		if err == nil {
			return address, listener.Close()
		}
		failures = errors.Join(failures, err)
	}
	return "", failures
}

// readEndpoint reads the server's log up to the line with its client address.
func readEndpoint(log io.Reader) (string, error) {
	var last string
	for lines := bufio.NewScanner(log); lines.Scan(); last = lines.Text() {
		var entry struct{ Listen string }
		if json.Unmarshal(lines.Bytes(), &entry) == nil && entry.Listen != "" {
			return entry.Listen, nil
		}
	}
	return "", errors.New("the server exited: " + last)
}

func (s *Server) awaitLeader(ctx context.Context) error {
	// The credentials in the environment are meant for the application's cluster.
	created, err := seam.NewWithoutDefaults(
		raftlock.Config{Endpoints: s.Endpoint, Owner: "raftlocktest", ConnectTimeout: startLimit},
	)
	if err != nil {
		return err
	}
	client := created.(*raftlock.Client)
	defer client.Close()

	_, err = client.Get(ctx, "raftlocktest")
	return err
}

package raftlock

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const (
	granted = `{"success":true,"fencingToken":"18446744073709551615","remainingMs":"86400000"}`
	success = `{"success":true,"remainingMs":"86400000"}`
	// long is a timeout that only a failing test reaches.
	long = 30 * time.Second
	// off is a timeout that no test reaches.
	off = time.Hour
	// fakeStreamsMax is a fake's limit on concurrent streams per socket.
	fakeStreamsMax = 250
)

func TestMain(m *testing.M) {
	fmt.Println("runtime:", strings.TrimPrefix(runtime.Version(), "go")) // tests/conformance/runtimes/run checks this
	for _, name := range []string{"ENDPOINTS", "TLS", "AUTH_TOKEN", "AUTH_TOKEN_FILE"} {
		os.Unsetenv("RAFTLOCK_" + name)
	}
	slog.SetDefault(slog.New(slog.DiscardHandler))
	m.Run()
}

// fake is a server with scripted responses.
type fake struct {
	*httptest.Server
	seen    map[string]chan call // the first calls of each method
	sockets atomic.Int32
	closed  atomic.Int32 // the number of sockets that have closed
}

// script maps methods to handlers. Methods without a handler succeed. A GetLock with a fencing token counts as the method
// "probe". Each operation of a Batch counts as a call of its method, unless the script has a handler for "Batch" itself.
type script map[string]func(call) string

type call struct {
	request
	Operations []map[string]request // set only for a Batch
	respond    func(method string, c call) string
	number     int32 // counts the calls of this method, starting at 1
	at         time.Time
	http       *http.Request
	writer     http.ResponseWriter
}

func serve(t *testing.T, answers script) *fake { return serveTLS(t, answers, nil) }

func serveTLS(t *testing.T, answers script, config *tls.Config) *fake {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	wantError(t, err, nil)
	return serveOn(t, listener, answers, config)
}

func serveOn(t *testing.T, listener net.Listener, answers script, config *tls.Config) *fake {
	f, counts := &fake{seen: map[string]chan call{}}, map[string]*atomic.Int32{}
	for _, method := range []string{"Lock", "Renew", "Unlock", "GetLock", "Watch", "probe", "Batch", "Annotate", "ListLocks", "Revoke"} {
		f.seen[method], counts[method] = make(chan call, 100), new(atomic.Int32)
	}
	respond := func(method string, c call) string {
		c.at, c.number = time.Now(), counts[method].Add(1)
		select {
		case f.seen[method] <- c:
		default:
		}
		c.writer.Header().Set("Raftlock-Cluster-Id", "ours")
		if answer := answers[method]; answer != nil {
			return answer(c)
		} else if method == "Batch" {
			return c.split()
		}
		return granted
	}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		method := path.Base(r.URL.Path)
		c := call{http: r, writer: w, respond: respond}
		json.NewDecoder(r.Body).Decode(&c)
		if method == "GetLock" && c.Token != 0 {
			method = "probe"
		}
		io.WriteString(w, respond(method, c))
	})
	f.Server = &httptest.Server{Listener: listener, Config: &http.Server{Handler: handler, ErrorLog: log.New(io.Discard, "", 0)}}
	f.Config.HTTP2 = &http.HTTP2Config{MaxConcurrentStreams: fakeStreamsMax}
	f.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		switch state {
		case http.StateNew:
			f.sockets.Add(1)
		case http.StateClosed:
			f.closed.Add(1)
		}
	}
	if config == nil {
		f.Config.Protocols = new(http.Protocols)
		f.Config.Protocols.SetUnencryptedHTTP2(true)
		f.Start()
	} else {
		f.TLS, f.EnableHTTP2 = config, true
		f.StartTLS()
	}
	t.Cleanup(func() { f.CloseClientConnections(); f.Close() })
	return f
}

// split responds to a Batch as a real server does, with a line for each operation as soon as its handler returns.
func (c call) split() string {
	type result struct{ cluster, line string } // line is empty if the handler dropped the call
	results := make(chan result, len(c.Operations))
	for index, operation := range c.Operations {
		for kind, r := range operation {
			go func() {
				var outcome result
				defer func() { recover(); results <- outcome }()
				w := httptest.NewRecorder()
				text := c.respond(strings.ToUpper(kind[:1])+kind[1:], call{request: r, http: c.http, writer: w})
				if w.Code != http.StatusOK {
					kind = "error"
					text = asBatchError(text)
				}
				outcome = result{w.Header().Get("Raftlock-Cluster-Id"), fmt.Sprintf(`{"results":[{"index":%d,%q:%s}]}`+"\n", index, kind, text)}
			}()
		}
	}
	for range c.Operations {
		outcome := <-results
		if outcome.line == "" {
			drop(c)
		}
		c.writer.Header().Set("Raftlock-Cluster-Id", outcome.cluster)
		c.flush(outcome.line)
	}
	return ""
}

// asBatchError converts the error of a unary call to a BatchError.
func asBatchError(text string) string {
	var unary struct {
		Code, Message string
		Details       []struct{ Debug map[string]any }
	}
	json.Unmarshal([]byte(text), &unary)

	fields := map[string]any{"code": unary.Code, "message": unary.Message}
	for _, detail := range unary.Details {
		maps.Copy(fields, detail.Debug)
	}
	if given, found := fields["retryDelay"].(string); found {
		delay, _ := time.ParseDuration(given)
		fields["retryAfterMs"] = fmt.Sprint(delay.Milliseconds())
		delete(fields, "retryDelay")
	}

	content, _ := json.Marshal(fields)
	return string(content)
}

func (c call) flush(text string) {
	io.WriteString(c.writer, text)
	c.writer.(http.Flusher).Flush()
}

// inTurn uses each handler for one call, and the last handler for all further calls.
func inTurn(answers ...func(call) string) func(call) string {
	return func(c call) string { return answers[min(int(c.number), len(answers))-1](c) }
}

func say(text string) func(call) string { return func(call) string { return text } }

func late(delay time.Duration, text string) func(call) string {
	return func(c call) string { sleep(c.http.Context(), delay); return text }
}

func never(c call) string { <-c.http.Context().Done(); return "" }

func drop(call) string { panic(http.ErrAbortHandler) }

func refuse(code, reason, message, delay string) func(call) string {
	return func(c call) string {
		c.writer.WriteHeader(http.StatusBadRequest)
		return fmt.Sprintf(`{"code":%q,"message":%q,"details":[{"debug":{"reason":%q}},{"debug":{"retryDelay":%q}}]}`, code, message, reason, delay)
	}
}

func from(cluster, text string) func(call) string {
	return func(c call) string { c.writer.Header().Set("Raftlock-Cluster-Id", cluster); return text }
}

func connect(t *testing.T, servers ...*fake) *Client {
	var endpoints []string
	for _, f := range servers {
		endpoints = append(endpoints, f.URL)
	}
	return configure(t, Config{Endpoints: strings.Join(endpoints, ",")})
}

func configure(t *testing.T, config Config) *Client {
	t.Helper()
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, long)
	client, err := New(config)
	wantError(t, err, nil)
	client.backend = releasingBackend{client, t.Context()}
	t.Cleanup(func() { client.Close() })
	// Scripts count their calls, so a busy machine must not cause retries. A failover test turns on only the timeout that it tests,
	// so it does not need to measure durations.
	client.cluster.probeTimeoutMin, client.cluster.staggerDelay, client.cluster.attemptTimeout = off, off, off
	client.cluster.surveyLimit = off
	return client
}

// releasingBackend releases each lock when the test ends, because Close would wait for it.
type releasingBackend struct {
	*Client
	test context.Context
}

func (b releasingBackend) track(l *Lock) { context.AfterFunc(b.test, func() { l.Release() }) }

func mustLock(t *testing.T, client *Client, options ...Option) *Lock {
	t.Helper()
	lock, err := client.Lock(t.Context(), "a", append([]Option{Wait(long)}, options...)...)
	wantError(t, err, nil)
	return lock
}

// causes makes a short call, and returns what the client would report if it failed.
func causes(t *testing.T, client *Client) error {
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	client.Get(ctx, "a")
	return client.cluster.unavailable()
}

func next[T any](t *testing.T, values <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-values:
	case <-time.After(long):
		t.Fatal("nothing came")
	}
	return value
}

func want[T comparable](t *testing.T, got, wanted T) {
	t.Helper()
	if got != wanted {
		t.Fatalf("got %v, want %v", got, wanted)
	}
}

func wantError(t *testing.T, err, kind error, words ...string) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %v", err, kind)
	}
	for _, word := range words {
		if !strings.Contains(err.Error(), word) {
			t.Fatalf("%q does not say %q", err, word)
		}
	}
}

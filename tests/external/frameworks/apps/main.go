// The Go application: `first`, `serve PORT`, `timer`, `every`, `lead` or `lead-with-hook`.
// projects.py inserts the README's snippets, and deployment.py describes steps.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"raftlock"
)

var client *raftlock.Client

func main() {
	var err error
	client, err = raftlock.New(raftlock.Config{})
	check(err)
	defer client.Close()

	modes := map[string]func(*raftlock.Client) error{
		"first":          func(*raftlock.Client) error { first(); return nil },
		"serve":          serve,
		"timer":          timer,
		"every":          onEachTrigger,
		"lead":           lead,
		"lead-with-hook": leadWithHook,
	}
	check(modes[os.Args[1]](client))
}

// README: func main() {

func serve(client *raftlock.Client) error {
	http.HandleFunc("POST /documents/42/save", onSave)
	http.HandleFunc("POST /webhook", func(w http.ResponseWriter, r *http.Request) {
		context.AfterFunc(r.Context(), func() { fmt.Println("the request's context is done") })
		onWebhook(w, r)
	})

	stopped, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	server := &http.Server{Addr: "127.0.0.1:" + os.Args[2]}
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()

	<-stopped.Done()
	fmt.Println("draining")
	return server.Shutdown(context.Background())
}

// README: func saveDocument(

// README: func onWebhook(

func timer(client *raftlock.Client) error {
	period, err := time.ParseDuration(os.Getenv("PERIOD_MS") + "ms")
	check(err)

	for range time.Tick(200 * time.Millisecond) {
		triggered := time.Now().UnixMilli()
		report := func(ctx context.Context, _ *raftlock.Lock) error {
			fmt.Printf("triggered %d, started %d\n", triggered, time.Now().UnixMilli())
			return sendReport(ctx)
		}
		go func() {
			_, err := client.Every(context.Background(), "report", period, report)
			check(err)
		}()
	}
	return nil
}

func onEachTrigger(client *raftlock.Client) error {
	for {
		fmt.Println("waits for a trigger")
		for os.Remove("trigger") != nil {
			time.Sleep(20 * time.Millisecond)
		}

		if err := every(context.Background(), client, time.Now()); err != nil {
			return err
		}
	}
}

func every(ctx context.Context, client *raftlock.Client, scheduledAt time.Time) error {
	// README: ranHere, err := client.Every(
}

func lead(client *raftlock.Client) error {
	// README: ctx, stop := signal.NotifyContext(
}

func leadWithHook(*raftlock.Client) error {
	ctx := context.Background()
	servers := []string{os.Getenv("RAFTLOCK_ENDPOINTS")}
	var lockWait, lockHold, lockFailures, locksLost metric
	// README: hook := raftlock.HookFunc(
}

// metric stands in for Prometheus.
type metric struct{}

func (metric) Observe(float64) {}

func (metric) Inc() {}

func (m metric) WithLabelValues(...string) metric { return m }

func save(ctx context.Context, _ int, _ uint64) error { return step(ctx, "save") }

func sendReport(ctx context.Context) error { return step(ctx, "report") }

func schedule(ctx context.Context, lock *raftlock.Lock) error {
	fmt.Println("works with token", lock.Token())
	return step(ctx, "job")
}

func step(ctx context.Context, name string) error {
	record("starts " + name)
	for {
		// In this order, a step that was canceled before it could finish always fails.
		isFinished := mayFinish(name)
		if err := ctx.Err(); err != nil {
			return err
		}
		if isFinished {
			record("ends " + name)
			return nil
		}

		select {
		case <-ctx.Done():
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func record(event string) {
	events, err := os.OpenFile("events", os.O_APPEND|os.O_WRONLY, 0)
	check(err)
	defer events.Close()

	_, err = fmt.Fprintln(events, os.Getenv("HOST"), event)
	check(err)
}

func mayFinish(step string) bool {
	_, err := os.Stat("finish-" + step)
	return err == nil
}

func check(err error) {
	if err != nil {
		log.Fatal("failed: ", err)
	}
}

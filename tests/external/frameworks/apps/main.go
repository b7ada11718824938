// The Go application: `serve PORT`, `timer` or `lead`. projects.py inserts the README's snippets,
// and deployment.py describes steps.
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

	modes := map[string]func(*raftlock.Client) error{"serve": serve, "timer": timer, "lead": lead}
	check(modes[os.Args[1]](client))
}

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

func lead(client *raftlock.Client) error {
	// README: ctx, stop := signal.NotifyContext(
}

func save(ctx context.Context, _ int, _ uint64) error { return step(ctx, "save") }

func sendReport(ctx context.Context) error { return step(ctx, "report") }

func schedule(ctx context.Context, _ *raftlock.Lock) error { return step(ctx, "job") }

func step(ctx context.Context, name string) error {
	record("starts " + name)
	for !mayFinish(name) {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(20 * time.Millisecond):
		}
	}
	record("ends " + name)
	return nil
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
		log.Fatal(err)
	}
}

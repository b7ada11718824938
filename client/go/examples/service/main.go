// This example shows a lock, a cron job that runs once, and leader election. Set RAFTLOCK_ENDPOINTS
// before running it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"raftlock"
)

func main() {
	if err := serve(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func serve(ctx context.Context) error {
	client, err := raftlock.New(raftlock.Config{})
	if err != nil {
		return err
	}
	defer client.Close()

	documentErr := client.Do(ctx, "document:42", func(ctx context.Context, lock *raftlock.Lock) error {
		fmt.Println("document: locked with fencing token", lock.Token())
		return nil
	}, raftlock.Wait(5*time.Second))

	ran, reportErr := client.Every(ctx, "report", 24*time.Hour, func(context.Context, *raftlock.Lock) error {
		fmt.Println("report: sent")
		return nil
	})
	if !ran && reportErr == nil {
		fmt.Println("report: already sent")
	}

	leaderErr := client.Lead(ctx, "scheduler", func(ctx context.Context, lock *raftlock.Lock) error {
		fmt.Println("leader: elected with fencing token", lock.Token()) // a real leader would work until ctx is done
		return nil
	}, raftlock.TTL(10*time.Second))
	return errors.Join(documentErr, reportErr, leaderErr)
}

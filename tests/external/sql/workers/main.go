// Runs the Go recipe. ../worker.py describes the protocol.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	_ "github.com/lib/pq"
	"raftlock"
	"worker/payments"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func charge(ctx context.Context, key string, cents int64) (bool, error) {
	url := fmt.Sprintf("%s/%d/%s", os.Getenv("PROVIDER"), cents, key)
	response, err := http.DefaultClient.Do(must(http.NewRequestWithContext(ctx, "POST", url, nil)))
	if err != nil {
		return false, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	return string(body) == "approved", err
}

func execute(recipe payments.Payments, command string) (string, error) {
	if command == "sweep" {
		return "swept", recipe.Sweep(context.Background())
	}
	return recipe.Pay(context.Background(), must(strconv.ParseInt(command, 10, 64)))
}

func main() {
	locks := must(raftlock.New(raftlock.Config{TTL: must(time.ParseDuration(os.Getenv("TTL") + "s"))}))
	recipe := payments.Payments{Locks: locks, DB: must(sql.Open("postgres", "")), Charge: charge}
	recipe.DB.SetMaxOpenConns(must(strconv.Atoi(os.Getenv("POOL"))))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		number, command, _ := strings.Cut(lines.Text(), " ")
		go func() {
			result, err := execute(recipe, command)
			switch {
			case errors.Is(err, raftlock.ErrNotAcquired):
				result = "busy"
			case errors.Is(err, payments.ErrNoSuchPayment):
				result = "no such payment"
			case errors.Is(err, payments.ErrTooOld):
				result = "too old"
			case err != nil:
				result = fmt.Sprintf("error: %q", err)
			}
			fmt.Println(number, result)
		}()
	}
}

// Prints the calls per second of one client. `python -m tests.clients.bench` runs it.
// Usage: bench URL batching|alone|jetstream put|get CALLERS SECONDS
package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"buskv"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func main() {
	ctx, value := context.Background(), bytes.Repeat([]byte("x"), 100)
	nc, client, verb := must(nats.Connect(os.Args[1])), os.Args[2], os.Args[3]
	callers, seconds := must(strconv.Atoi(os.Args[4])), must(strconv.ParseFloat(os.Args[5], 64))
	calls := map[string]func(key string){}
	if client == "jetstream" {
		kv := must(must(jetstream.New(nc)).KeyValue(ctx, "bench"))
		calls["put"] = func(key string) { must(kv.Put(ctx, key, value)) }
		calls["get"] = func(key string) { must(kv.Get(ctx, key)) }
	} else {
		kv := must(buskv.Connect(ctx, nc, buskv.Config{NoBatching: client == "alone"}))
		calls["put"] = func(key string) { must(kv.Put(ctx, key, value)) }
		calls["get"] = func(key string) { must(kv.Get(ctx, key)) }
	}
	run := func(seconds float64) float64 {
		var count atomic.Int64
		var running sync.WaitGroup
		start := time.Now()
		for range callers {
			running.Go(func() {
				for time.Since(start).Seconds() < seconds {
					calls[verb](fmt.Sprint("key", rand.IntN(1000)))
					count.Add(1)
				}
			})
		}
		running.Wait()
		return float64(count.Load()) / time.Since(start).Seconds()
	}
	run(seconds / 3) // warm up
	fmt.Println(run(seconds))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

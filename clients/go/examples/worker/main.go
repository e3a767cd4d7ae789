// A worker of the job queue (docs/how-to/job-queue.md). Usage: go run ./examples/worker
package main

import (
	"bytes"
	"context"
	"errors"
	"log"
	"os"
	"time"

	"buskv"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func main() {
	ctx := context.Background()
	nc, err := nats.Connect(os.Getenv("BUS_KV_NATS"), // these options leave a silent server in time
		nats.PingInterval(500*time.Millisecond), nats.Timeout(time.Second), nats.MaxReconnects(-1))
	check(err)
	queue, err := buskv.Connect(ctx, nc, buskv.Config{Root: os.Getenv("BUS_KV_ROOT")})
	check(err)
	// Leases and results have their own keyspace, so a full queue drains: bus-kv keyspaces create work
	work, err := buskv.Connect(ctx, nc, buskv.Config{Root: os.Getenv("BUS_KV_ROOT"), Keyspace: "work"})
	check(err)
	leases, err := work.Watch(ctx, "job/>", buskv.UpdatesOnly()) // first, so that it misses the end of no lease
	check(err)
	jobs, err := queue.Watch(ctx, "job/>")
	check(err)
	follow := func(watcher *buskv.KeyWatcher, wantsPuts bool) {
		for change := range watcher.Updates() { // nil is the end of the initial values
			if change != nil && (change.Operation() == jetstream.KeyValuePut) == wantsPuts {
				check(do(ctx, queue, work, change.Key())) // a new job, or the end of a lease
			}
		}
		check(watcher.Err())
	}
	go follow(leases, false)
	follow(jobs, true)
}

// do does a job, unless another worker has it.
func do(ctx context.Context, queue, work *buskv.KeyValue, key string) error {
	job, err := queue.Get(ctx, key)
	if err == nil {
		_, err = work.Create(ctx, key, []byte("go"), buskv.KeyTTL(5*time.Second))
	}
	if errors.Is(err, jetstream.ErrKeyNotFound) || errors.Is(err, jetstream.ErrKeyExists) {
		return nil
	} else if err != nil {
		return err
	}
	result := bytes.ToUpper(job.Value()) // the work
	_, err = queue.Txn(ctx, map[string]buskv.Revision{key: job.Revision()},
		buskv.Op{Verb: "delete", Key: key},
		buskv.Op{Verb: "delete", Key: key, Option: buskv.InKeyspace("work")},
		buskv.Op{Verb: "put", Key: "done/" + key, Value: append(result, " by go"...), Option: buskv.InKeyspace("work")})
	if failure, ok := errors.AsType[*buskv.Error](err); ok && failure.Code == "CONFLICT" {
		return nil
	}
	return err
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

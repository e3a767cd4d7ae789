// A worker of the job queue (docs/how-to/job-queue.md). Usage: go run ./examples/worker
package main

import (
	"bytes"
	"context"
	"errors"
	"log"
	"os"
	"strings"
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
	kv, err := buskv.Connect(ctx, nc, buskv.Config{Root: os.Getenv("BUS_KV_ROOT")})
	check(err)
	watcher, err := kv.Watch(ctx, "job/>")
	check(err)
	for change := range watcher.Updates() {
		if change == nil {
			continue // the end of the initial values
		}
		key, isLease := strings.CutSuffix(change.Key(), "/lease")
		if isPut := change.Operation() == jetstream.KeyValuePut; isPut != isLease {
			check(work(ctx, kv, key)) // a new job, or the end of a lease
		}
	}
	check(watcher.Err())
}

// work does a job, unless another worker has it.
func work(ctx context.Context, kv *buskv.KeyValue, key string) error {
	job, err := kv.Get(ctx, key)
	if err == nil {
		_, err = kv.Create(ctx, key+"/lease", []byte("go"), buskv.KeyTTL(5*time.Second))
	}
	if errors.Is(err, jetstream.ErrKeyNotFound) || errors.Is(err, jetstream.ErrKeyExists) {
		return nil
	} else if err != nil {
		return err
	}
	result := bytes.ToUpper(job.Value()) // the work
	_, err = kv.Txn(ctx, map[string]buskv.Revision{key: job.Revision()},
		buskv.Op{Verb: "delete", Key: key},
		buskv.Op{Verb: "delete", Key: key + "/lease"},
		buskv.Op{Verb: "put", Key: "done/" + key, Value: append(result, " by go"...)})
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

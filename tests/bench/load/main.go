// The load generator for every store, in Go so that it is not what is measured. stores.py builds and runs it.
// Its only argument is a job in JSON. It prints a result in JSON.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	callTimeout = 10 * time.Second
	fillTimeout = 60 * time.Second // for one key; servers that have just started elect a leader first
)

type job struct {
	Client, Address string
	Keyspace        string // of bus_kv; a plain request names it in its body
	Verb            string // "put", "get", or "fill", which writes every key once
	Callers, Keys   int
	ValueBytes      int     `json:"value_bytes"`
	WarmupS         float64 `json:"warmup_s"`
	Seconds         float64
	PerS            float64 `json:"per_s"`     // above 0: send at this rate, and do not wait for replies
	IsSteady        bool    `json:"is_steady"` // with PerS: for every store; Verb may then be "put,get"
}

type result struct {
	Succeeded int            `json:"succeeded"` // with the warm-up, like Failed and CPUS
	Failed    map[string]int `json:"failed"`    // by reason
	CPUS      float64        `json:"cpu_s"`
	PerS      float64        `json:"per_s"` // successes, or in an open loop the requests sent
	latencies
	ByVerb map[string]latencies `json:"by_verb,omitempty"` // of a steady load, in place of latencies
	LateMs float64              `json:"late_ms,omitempty"` // of a steady load: the median time from due to begun
}

type latencies struct {
	P50Ms float64 `json:"p50_ms"`
	P99Ms float64 `json:"p99_ms"`
	MaxMs float64 `json:"max_ms"`
}

// record is a key and the only value that it ever has. Neither needs escapes in JSON.
type record struct{ key, value string }

// client is a connection to a store, which all callers share.
type client struct {
	put func(ctx context.Context, caller int, r record) error
	get func(ctx context.Context, key string) (string, error)
}

// call makes one call, and checks the value of a get.
func (c client) call(verb string, caller int, r record) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	if verb == "put" {
		return c.put(ctx, caller, r)
	}
	value, err := c.get(ctx, r.key)
	if err == nil && value != r.value {
		return errors.New("wrong value")
	}
	return err
}

// clients has the constructors by name. Each file adds its own.
var clients = map[string]func(job) client{}

func main() {
	log.SetFlags(0)
	debug.SetGCPercent(400) // the generator shares the cores with the servers
	var j job
	if len(os.Args) != 2 || json.Unmarshal([]byte(os.Args[1]), &j) != nil || clients[j.Client] == nil {
		log.Fatal("the argument must be a job in JSON, for a client that is built in")
	}
	records := make([]record, j.Keys)
	for i := range records {
		key := fmt.Sprintf("key%08d", i)
		hash := sha256.Sum256([]byte(key))
		value := bytes.Repeat([]byte(hex.EncodeToString(hash[:])), j.ValueBytes/64+1)
		records[i] = record{key, string(value[:j.ValueBytes])}
	}
	r := result{Failed: map[string]int{}}
	switch {
	case j.Verb == "fill":
		fill(j, clients[j.Client](j), records)
	case j.IsSteady:
		steadyLoop(j, clients[j.Client](j), records, &r)
	case j.PerS > 0:
		openLoop(j, records, &r)
	default:
		closedLoop(j, clients[j.Client](j), records, &r)
	}
	check(json.NewEncoder(os.Stdout).Encode(r))
}

func fill(j job, c client, records []record) {
	var next atomic.Int64
	var running sync.WaitGroup
	for caller := range j.Callers {
		running.Go(func() {
			for i := next.Add(1); i <= int64(len(records)); i = next.Add(1) {
				persist(func(ctx context.Context) error { return c.put(ctx, caller, records[i-1]) })
			}
		})
	}
	running.Wait()
}

// persist repeats a step of the preparation until it succeeds.
func persist(step func(context.Context) error) {
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		err := step(ctx)
		cancel()
		if err == nil {
			return
		} else if time.Since(began) > fillTimeout {
			log.Fatal(err)
		}
	}
}

// closedLoop lets each caller make one call after the other, on random keys. It repeats no call.
// It measures the calls that end after the warm-up, so at least one of each caller.
func closedLoop(j job, c client, records []record, r *result) {
	var lock sync.Mutex
	var running sync.WaitGroup
	var took []time.Duration
	cpuBeforeS, start := cpuS(), time.Now().Add(duration(j.WarmupS))
	end := start.Add(duration(j.Seconds))
	for caller := range j.Callers {
		running.Go(func() {
			for isLast := false; !isLast; {
				began := time.Now()
				err := c.call(j.Verb, caller, records[rand.IntN(len(records))])
				now := time.Now()
				isLast = now.After(end)
				lock.Lock()
				if err != nil {
					r.Failed[err.Error()]++
				} else if r.Succeeded++; now.After(start) {
					took = append(took, now.Sub(began))
				}
				lock.Unlock()
			}
		})
	}
	running.Wait()
	r.PerS, r.CPUS = float64(len(took))/time.Since(start).Seconds(), cpuS()-cpuBeforeS
	r.latencies = latenciesOf(took)
}

func latenciesOf(took []time.Duration) latencies {
	if len(took) == 0 {
		return latencies{}
	}
	slices.Sort(took)
	ms := func(percent int) float64 { return took[(len(took)-1)*percent/100].Seconds() * 1000 }
	return latencies{ms(50), ms(99), ms(100)}
}

func cpuS() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

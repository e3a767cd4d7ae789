package main

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"buskv"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func init() {
	clients["plain"] = plain
	clients["careful"] = careful
	clients["go"] = func(j job) client { return goClient(j, buskv.Config{}) }
	clients["go unbatched"] = func(j job) client { return goClient(j, buskv.Config{NoBatching: true}) }
	clients["jetstream"] = jetStream
}

// plain sends the simplest JSON requests to bus_kv.
func plain(j job) client {
	nc := must(nats.Connect(j.Address))
	return client{
		put: func(ctx context.Context, _ int, r record) error {
			_, err := request(ctx, nc, "bkv.put", r.body("put", j.Keyspace))
			return err
		},
		get: func(ctx context.Context, key string) (string, error) {
			return request(ctx, nc, "bkv.get", record{key: key}.body("get", j.Keyspace))
		},
	}
}

// careful names the keyspace in the subject, and gives each put a TTL and a request id.
// Each caller has a client name of its own. It only writes.
func careful(j job) client {
	nc := must(nats.Connect(j.Address))
	names, numbers := make([]string, j.Callers), make([]int, j.Callers)
	for i := range names {
		names[i] = cryptorand.Text()
	}
	return client{put: func(ctx context.Context, caller int, r record) error {
		numbers[caller]++
		id := names[caller] + ":" + strconv.Itoa(numbers[caller])
		body := `{"key":"` + r.key + `","value":"` + r.value + `","ttl_ms":3600000,"request_id":"` + id + `"}`
		_, err := request(ctx, nc, "bkv.put.orders", []byte(body))
		return err
	}}
}

func (r record) body(verb, keyspace string) []byte {
	end := `"}`
	if keyspace != "" {
		end = `","keyspace":"` + keyspace + end
	}
	if verb == "get" {
		return []byte(`{"key":"` + r.key + end)
	}
	return []byte(`{"key":"` + r.key + `","value":"` + r.value + end)
}

// request decodes the whole reply, as the clients of the other stores do. It returns the value.
func request(ctx context.Context, nc *nats.Conn, subject string, body []byte) (string, error) {
	message, err := nc.RequestWithContext(ctx, subject, body)
	if err != nil {
		return "", err
	}
	return decode(message.Data)
}

func decode(data []byte) (string, error) {
	var reply struct {
		Code    string    `json:"code"`
		Value   string    `json:"value"`
		Version [2]uint64 `json:"version"`
	}
	if err := json.Unmarshal(data, &reply); err != nil {
		return "", err
	} else if reply.Code != "" {
		return "", errors.New(reply.Code)
	} else if reply.Version == [2]uint64{} {
		return "", errors.New("no version")
	}
	return reply.Value, nil
}

func goClient(j job, config buskv.Config) client {
	config.Keyspace = j.Keyspace
	kv := must(buskv.Connect(context.Background(), must(nats.Connect(j.Address)), config))
	return client{
		put: func(ctx context.Context, _ int, r record) error {
			_, err := kv.Put(ctx, r.key, []byte(r.value))
			return err
		},
		get: func(ctx context.Context, key string) (string, error) {
			entry, err := kv.Get(ctx, key)
			if err != nil {
				return "", err
			}
			return string(entry.Value()), nil
		},
	}
}

// jetStream uses a bucket with three replicas, and otherwise the defaults: files, one version, direct gets.
func jetStream(j job) client {
	js := must(jetstream.New(must(nats.Connect(j.Address))))
	var kv jetstream.KeyValue
	persist(func(ctx context.Context) (err error) {
		if j.Verb == "fill" {
			kv, err = js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "bench", Replicas: 3})
		} else {
			kv, err = js.KeyValue(ctx, "bench")
		}
		return err
	})
	return client{
		put: func(ctx context.Context, _ int, r record) error {
			_, err := kv.PutString(ctx, r.key, r.value)
			return err
		},
		get: func(ctx context.Context, key string) (string, error) {
			entry, err := kv.Get(ctx, key)
			if err != nil {
				return "", err
			}
			return string(entry.Value()), nil
		},
	}
}

const refusalBytesMax = 64 << 10

// openLoop sends plain requests to bus_kv at a fixed rate, whether or not replies come. Then it waits until
// each has a reply, or no reply has come for callTimeout. Its latencies are those of all replies.
func openLoop(j job, records []record, r *result) {
	// NATS drops a connection that reads too slowly. The lost replies would not be the fault of bus_kv.
	dropped := func(_ *nats.Conn, err error) { check(err) }
	nc := must(nats.Connect(j.Address, nats.DisconnectErrHandler(dropped)))
	inbox, total := nats.NewInbox()+".", max(1, int(j.PerS*j.Seconds))
	var lock sync.Mutex
	sentAt, isAnswered := make([]time.Duration, total), make([]bool, total)
	took := make([]time.Duration, 0, total)
	cpuBeforeS, start := cpuS(), time.Now()
	lastEvent := start

	subscription := must(nc.Subscribe(inbox+"*", func(message *nats.Msg) {
		i := must(strconv.Atoi(message.Subject[len(inbox):]))
		var err error
		if len(message.Data) < refusalBytesMax { // to decode large values is so slow that gigabytes of them would wait
			_, err = decode(message.Data)
		}
		if len(message.Data) == 0 && message.Header.Get("Status") == "503" {
			err = nats.ErrNoResponders
		}
		lock.Lock()
		defer lock.Unlock()
		if isAnswered[i] {
			r.Failed["second reply"]++
			return
		}
		isAnswered[i], lastEvent = true, time.Now()
		took = append(took, lastEvent.Sub(start)-sentAt[i])
		if err == nil {
			r.Succeeded++
		} else {
			r.Failed[err.Error()]++
		}
	}))
	check(subscription.SetPendingLimits(-1, -1))

	for i := range total {
		if early := duration(float64(i)/j.PerS) - time.Since(start); early > 0 {
			time.Sleep(max(early, time.Millisecond))
		}
		lock.Lock()
		lastEvent = time.Now()
		sentAt[i] = lastEvent.Sub(start)
		lock.Unlock()
		body := records[rand.IntN(len(records))].body(j.Verb, j.Keyspace)
		check(nc.PublishRequest("bkv."+j.Verb, inbox+strconv.Itoa(i), body))
	}
	check(nc.FlushTimeout(fillTimeout))
	r.PerS = float64(total) / time.Since(start).Seconds()

	lock.Lock() // it stays locked at the end, so that a late reply cannot change the result
	for len(took) < total && time.Since(lastEvent) < callTimeout {
		lock.Unlock()
		time.Sleep(10 * time.Millisecond)
		lock.Lock()
	}
	if len(took) < total {
		r.Failed["no reply"] = total - len(took)
	}
	r.CPUS = cpuS() - cpuBeforeS
	r.latencies = latenciesOf(took)
}

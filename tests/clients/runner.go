// Executes the calls of cases.json with the Go client. runner.py describes the protocol.
// `make clients` builds it inside the client's module.
package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"buskv"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

type hexBytes string

func (h *hexBytes) UnmarshalText(text []byte) error {
	bytes, err := hex.DecodeString(string(text))
	*h = hexBytes(bytes)
	return err
}

type call struct {
	Call, URL, Root, Keyspace, User, Password, Cursor, Inbox_prefix string
	Key, Value, Prefix, Start, End                                  hexBytes
	By, Wait_ms, TTL_ms, Timeout_ms, Cancel_after_ms                int64
	Callers, For_ms                                                 int64
	Reverse, Updates_only, Only_tries, In_background                bool
	Confirm                                                         string
	Minimum, Maximum                                                *int64
	If_exists, Previous                                             bool
	Revision                                                        json.RawMessage
	Match                                                           []string
	Calls, Ops, Reads                                               []call
}

type fields = map[string]any

var (
	nc       *nats.Conn
	kv       *buskv.KeyValue
	watcher  *buskv.KeyWatcher
	lock     *buskv.Lock
	timeout  time.Duration
	root     string
	keyspace string

	violations atomic.Int64
)

func main() {
	in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for c := (call{}); in.Decode(&c) == nil; c = (call{}) {
		if c.In_background {
			go answer(c)
			out.Encode(fields{})
		} else {
			out.Encode(answer(c))
		}
	}
}

func answer(c call) fields {
	result, err := execute(c)
	if failure, ok := errors.AsType[*buskv.Error](err); ok {
		isCondition := errors.Is(err, jetstream.ErrKeyRevisionMismatch)
		isAbsent := errors.Is(err, jetstream.ErrKeyNotFound)
		if isCondition != (failure.Code == "PRECONDITION_FAILED" && failure.Reason == "") || isAbsent != (failure.Reason == "absent") {
			log.Fatal("the wrong errors match those of NATS KV: ", err)
		}
		return shownFailure(failure)
	} else if err != nil {
		log.Fatal(err)
	}
	return result
}

func execute(c call) (result fields, err error) {
	if c.Call == "connect" {
		timeout, root = time.Duration(c.Timeout_ms)*time.Millisecond, c.Root
	}
	if c.Keyspace != "" {
		keyspace = c.Keyspace
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if c.Cancel_after_ms > 0 {
		time.AfterFunc(time.Duration(c.Cancel_after_ms)*time.Millisecond, cancel)
	}
	key, value := string(c.Key), []byte(c.Value)
	var revision buskv.Revision
	switch c.Call {
	case "connect":
		nc.Close()
		inbox := nats.CustomInboxPrefix(cmp.Or(c.Inbox_prefix, "_INBOX"))
		login := nats.UserInfo(c.User, c.Password)
		if creds := os.Getenv("BUS_KV_CREDS"); creds != "" {
			login = nats.UserCredentials(creds)
		}
		count := nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) {
			if errors.Is(err, nats.ErrPermissionViolation) {
				violations.Add(1)
			}
		})
		if nc, err = nats.Connect(c.URL, login, inbox, count); err == nil {
			kv, err = buskv.Connect(ctx, nc, buskv.Config{Keyspace: c.Keyspace, Root: c.Root})
		}
	case "use":
		kv, err = buskv.Connect(ctx, nc, buskv.Config{Keyspace: c.Keyspace, Root: root})
	case "load":
		return load(value, c.Callers, time.Now().Add(time.Duration(c.For_ms)*time.Millisecond)), nil
	case "violations":
		return fields{"count": violations.Load()}, nil
	case "check":
		err = lock.Err()
	case "close":
		nc.Close()
	case "get":
		entry, err := kv.Get(ctx, key)
		if err == nil {
			return shown(entry), nil
		} else if !errors.Is(err, jetstream.ErrKeyNotFound) {
			return nil, err
		}
	case "put":
		revision, err = kv.Put(ctx, key, value, c.option())
	case "create":
		revision, err = kv.Create(ctx, key, value, c.option())
	case "update":
		expected := c.revision()
		c.Revision = nil
		revision, err = kv.Update(ctx, key, value, expected, c.option())
	case "delete":
		err = kv.Delete(ctx, key, c.option())
	case "purge":
		err = kv.Purge(ctx, key, c.option())
	case "touch":
		revision, err = kv.Touch(ctx, key, c.option())
	case "refresh":
		err = kv.Refresh(ctx, key, c.revision(), time.Duration(c.TTL_ms)*time.Millisecond)
	case "lock":
		acquire := kv.Lock
		if c.Only_tries {
			acquire = kv.TryLock
		}
		if c.Wait_ms > 0 {
			var stop func()
			ctx, stop = context.WithTimeout(ctx, time.Duration(c.Wait_ms)*time.Millisecond)
			defer stop()
		}
		var held *buskv.Lock
		if held, err = acquire(ctx, key, time.Duration(c.TTL_ms)*time.Millisecond); err == nil {
			lock = held
			return fields{"token": lock.Token()}, nil
		} else if err == context.DeadlineExceeded {
			return fields{"error": "SHARD_UNAVAILABLE"}, nil
		} else if errors.Is(err, context.Canceled) {
			return fields{"error": "OUTCOME_UNKNOWN"}, nil
		}
	case "guarded_put":
		_, err = kv.Txn(ctx, lock.Require(nil), buskv.Op{Verb: "put", Key: key, Value: value})
	case "wait_lost":
		<-lock.Context().Done()
		err = lock.Err()
	case "unlock":
		lock.Unlock()
	case "incr":
		sum, err := kv.Incr(ctx, key, c.By, c.option())
		return fields{"sum": sum, "digits": fmt.Sprint(sum)}, err
	case "execute":
		entry, err := kv.Execute(ctx, c.ops()[0])
		if err != nil {
			return nil, err
		}
		return shown(entry), nil
	case "clear":
		deleted, err := kv.Clear(ctx, cmp.Or(c.Confirm, keyspace))
		return fields{"deleted": deleted}, err
	case "history":
		entries, err := kv.History(ctx, key)
		return fields{"entries": allShown(entries)}, err
	case "delete_all":
		reads, deletes := map[string]buskv.Revision{}, []buskv.Op{}
		for entry, err := range kv.Scan(ctx) {
			if err != nil {
				return nil, err
			}
			reads[entry.Key()] = entry.Revision()
			deletes = append(deletes, buskv.Op{Verb: "delete", Key: entry.Key()})
		}
		_, err = kv.Txn(ctx, reads, deletes...)
	case "together":
		results := make([]fields, len(c.Calls))
		var running sync.WaitGroup
		for i, one := range c.Calls {
			running.Go(func() { results[i] = answer(one) })
		}
		running.Wait()
		return fields{"results": results}, nil
	case "keys":
		keys, err := kv.Keys(ctx, c.filter())
		entries := []fields{}
		for _, key := range keys {
			entries = append(entries, fields{"key": hex.EncodeToString([]byte(key))})
		}
		return fields{"entries": entries}, err
	case "scan":
		opts := []buskv.Option{c.filter(), buskv.Start(string(c.Start))}
		if c.End != "" {
			opts = append(opts, buskv.End(string(c.End)))
		}
		if c.Reverse {
			opts = append(opts, buskv.Reverse())
		}
		var entries []*buskv.Entry
		for entry, err := range kv.Scan(ctx, opts...) {
			if err != nil {
				return nil, err
			}
			entries = append(entries, entry)
		}
		return fields{"entries": allShown(entries)}, nil
	case "batch":
		return fields{"results": allShown(kv.Batch(ctx, c.ops()...))}, nil
	case "txn":
		reads := map[string]buskv.Revision{}
		for _, read := range c.Reads {
			reads[string(read.Key)] = read.revision()
		}
		results, err := kv.Txn(ctx, reads, c.ops()...)
		return fields{"results": allShown(results)}, err
	case "watch":
		if watcher != nil {
			watcher.Stop()
		}
		var opts []buskv.Option
		if c.Updates_only {
			opts = append(opts, buskv.UpdatesOnly())
		}
		if c.Cursor != "" {
			opts = append(opts, buskv.ResumeFrom(c.Cursor))
		}
		if c.Match != nil {
			watcher, err = kv.WatchFiltered(context.Background(), c.Match, opts...)
		} else {
			watcher, err = kv.Watch(context.Background(), cmp.Or(key, string(c.Prefix)+">"), opts...)
		}
	case "values":
		var entries []*buskv.Entry
		for entry := <-watcher.Updates(); entry != nil; entry = <-watcher.Updates() {
			entries = append(entries, entry)
		}
		return fields{"entries": allShown(entries)}, watcher.Err()
	case "next":
		for entry := range watcher.Updates() {
			if entry != nil {
				return shown(entry), nil
			}
		}
		err = watcher.Err()
	}
	return fields{"revision": shownRevision(revision)}, err
}

func (c call) filter() buskv.Option {
	if c.Match != nil {
		return buskv.Match(c.Match...)
	}
	return buskv.Prefix(string(c.Prefix))
}

func load(value []byte, callers int64, end time.Time) fields {
	var puts, failures atomic.Int64
	var running sync.WaitGroup
	for i := range callers {
		running.Go(func() {
			for time.Now().Before(end) {
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				if _, err := kv.Put(ctx, fmt.Sprint(i), value); err == nil {
					puts.Add(1)
				} else {
					failures.Add(1)
				}
				cancel()
			}
		})
	}
	running.Wait()
	return fields{"puts": puts.Load(), "failures": failures.Load()}
}

func (c call) revision() (revision buskv.Revision) {
	json.Unmarshal(c.Revision, &revision)
	return revision
}

func (c call) option() buskv.Option {
	option := buskv.Option{}
	if c.Revision != nil {
		option = buskv.LastRevision(c.revision())
	} else if c.TTL_ms != 0 {
		option = buskv.KeyTTL(time.Duration(c.TTL_ms) * time.Millisecond)
	}
	if c.By != 0 {
		option["by"] = c.By
	}
	if c.Minimum != nil {
		maps.Copy(option, buskv.Minimum(*c.Minimum))
	}
	if c.Maximum != nil {
		maps.Copy(option, buskv.Maximum(*c.Maximum))
	}
	if c.If_exists {
		maps.Copy(option, buskv.IfExists())
	}
	if c.Previous {
		maps.Copy(option, buskv.WithPrevious())
	}
	return option
}

func (c call) ops() (ops []buskv.Op) {
	for _, op := range c.Ops {
		key, value := string(op.Key), []byte(op.Value)
		ops = append(ops, buskv.Op{Verb: op.Call, Key: key, Value: value, Option: op.option()})
	}
	return ops
}

func shownRevision(revision buskv.Revision) any {
	if revision == (buskv.Revision{}) {
		return nil
	}
	return revision
}

func shown(e *buskv.Entry) fields {
	if failure, ok := errors.AsType[*buskv.Error](e.Err()); ok {
		return shownFailure(failure)
	}
	names := map[jetstream.KeyValueOp]string{jetstream.KeyValuePut: "put",
		jetstream.KeyValueDelete: "delete", jetstream.KeyValuePurge: "expire"}
	var previous any
	if e.Previous() != nil {
		previous = hex.EncodeToString(e.Previous())
	}
	return fields{
		"previous": previous,
		"key":      hex.EncodeToString([]byte(e.Key())), "value": hex.EncodeToString(e.Value()),
		"revision": shownRevision(e.Revision()), "expires": e.ExpiresAt() != 0,
		"op": names[e.Operation()], "cursor": e.Cursor(), "found": e.Found(),
		"expires_at": e.ExpiresAt(), "time": max(e.Created().UnixMilli(), 0),
		"shard": e.Info().Shard, "request_id": e.Info().RequestID,
	}
}

func shownFailure(e *buskv.Error) fields {
	return fields{
		"error": e.Code, "retry": e.Retry, "request_id": e.RequestID, "met": e.Met,
		"revision": shownRevision(e.Revision), "cursor": e.Cursor, "since": e.Since,
		"reason": e.Reason, "expires_at": e.ExpiresAt,
	}
}

func allShown(entries []*buskv.Entry) []fields {
	list := []fields{}
	for _, entry := range entries {
		list = append(list, shown(entry))
	}
	return list
}

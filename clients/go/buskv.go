// Package buskv is a client for bus_kv, with the names and habits of NATS KV's client.
package buskv

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fxamacker/cbor/v2"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// Config holds the settings of a client. The zero value is valid.
type Config struct {
	Keyspace, Root string // the defaults are "default" and "bkv"
	Name           string // history, the oplog and the console show it with the writes of this client
	Common         Option // fields of every request, such as Option{"consistency": "all"}
	NoBatching     bool   // send each call in a message of its own
}

// KeyValue is a client for one keyspace. It is safe for concurrent use. A call retries until its
// context ends, or for 10 seconds if the context has no deadline.
type KeyValue struct {
	nc        *nats.Conn
	config    Config
	name      string
	window    window
	router    *router
	polls     atomic.Int64 // of watches, that wait for changes
	abandoned sync.Map     // key -> *[]Option, the cancel requests that precede its next write
	mu        sync.Mutex   // guards the fields below, unsent messages and additions to abandoned
	number    uint64
	newest    map[messageKind]*message // the newest shared message that is not done
}

// Connect returns a client that uses nc. It fails unless the keyspace can be read.
func Connect(ctx context.Context, nc *nats.Conn, config Config) (*KeyValue, error) {
	config.Keyspace, config.Root = cmp.Or(config.Keyspace, "default"), cmp.Or(config.Root, "bkv")
	kv := &KeyValue{nc: nc, config: config, name: rand.Text(), newest: map[messageKind]*message{}}
	kv.window = window{make(chan struct{}, 1), make(chan struct{}, windowBytes/bulkBytes)}
	kv.router = newRouter(kv)
	if config.Name != "" {
		if !regexp.MustCompile(`^[\w.-]{1,31}$`).MatchString(config.Name) {
			return nil, fail("MALFORMED_REQUEST", "Name must have 1 to 31 letters, digits, _, . and -", false).err()
		}
		secret := make([]byte, 16)
		rand.Read(secret)
		kv.name = fmt.Sprintf("%s@%x", config.Name, secret)
	}
	if r := kv.do(ctx, Op{Verb: "get", Key: "\x00"}); r.Code != "" && r.Code != "NO_SHARD" {
		return nil, r.err()
	}
	kv.router.start(ctx.Done())
	return kv, nil
}

// Error is a failure with a code of docs/reference/errors.md. A write may have been applied if the code is
// OUTCOME_UNKNOWN, CONSISTENCY_NOT_MET or INTERNAL, and is applied if it is SUM_TOO_LARGE. It wraps
// the error of a context that ended.
type Error struct {
	Code, Message string
	Retry         bool     // a later call may succeed
	RequestID     string   // after OUTCOME_UNKNOWN
	Met           string   // after CONSISTENCY_NOT_MET: the level that the write has reached
	Revision      Revision // after CONSISTENCY_NOT_MET and SUM_TOO_LARGE: that of the write
	Cursor        string   // after CURSOR_TOO_OLD: ResumeFrom(Cursor) skips the gap
	Since         int64    // after CURSOR_TOO_OLD: all changes from this time on exist (ms since 1970)
	Reason        string   // after PRECONDITION_FAILED of an incr: "bounds" or "absent"
	ExpiresAt     int64    // with the reason "bounds": when the counter expires (ms since 1970), or 0
	cause         error
}

// The client has followed this advice of the nodes. Its caller cannot.
const resend = "; send it again with the same request_id"

var withoutResend = strings.NewReplacer(resend+" to find out", "", resend, "")

func (e *Error) Error() string { return e.Code + ": " + withoutResend.Replace(e.Message) }
func (e *Error) Unwrap() error { return e.cause }

// Is makes a failed condition match the errors of NATS KV. A failed IfExists matches ErrKeyNotFound.
func (e *Error) Is(target error) bool {
	if e.Reason != "" {
		return e.Reason == "absent" && target == jetstream.ErrKeyNotFound
	}
	return e.Code == "PRECONDITION_FAILED" &&
		(target == jetstream.ErrKeyExists || target == jetstream.ErrKeyRevisionMismatch)
}

// Revision identifies one write of a key. It is opaque. The zero value means absent.
type Revision [2]uint64

// Entry is a value, a change, or the result of an operation in Batch or Txn. Key, Value, Revision,
// Operation and Created are as in NATS KV, but a value from before the upgrade from 0.3.0 has no time.
// ExpiresAt is in milliseconds since 1970, or 0 without a TTL. Cursor resumes a watch: see
// ResumeFrom. Found says whether the key of an operation existed before it, and Err is its failure.
// Previous is the value that a put or delete with WithPrevious has found, or else nil.
type Entry struct{ r *reply }

func (e *Entry) Key() string                     { return string(e.r.Key) }
func (e *Entry) Value() []byte                   { return e.r.Value }
func (e *Entry) Previous() []byte                { return e.r.Previous }
func (e *Entry) Revision() Revision              { return e.r.Version }
func (e *Entry) Operation() jetstream.KeyValueOp { return operations[e.r.Op] }
func (e *Entry) ExpiresAt() int64                { return e.r.Expires_at }
func (e *Entry) Cursor() string                  { return e.r.Cursor }
func (e *Entry) Found() bool                     { return e.r.Found }
func (e *Entry) Err() error                      { return e.r.err() }
func (e *Entry) Info() Info                      { return e.r.Info }

func (e *Entry) Created() (created time.Time) {
	if ms := cmp.Or(e.r.Time, e.r.Written_at); ms != 0 {
		created = time.UnixMilli(ms)
	}
	return created
}

// Info holds the other fields of a reply. docs/reference/requests.md says which reply has which.
type Info struct {
	Op, Shard, Node, Consistency string
	RequestID                    string `cbor:"request_id"`
	Purged                       bool   // of a watched delete
	Read                         map[string]int64
	Details                      map[string]any
}

var operations = map[string]jetstream.KeyValueOp{
	"delete": jetstream.KeyValueDelete, "expire": jetstream.KeyValuePurge, "purge": jetstream.KeyValuePurge}

// Option holds request fields of docs/reference/requests.md. A call refuses fields that do not apply to it.
type Option map[string]any

// KeyTTL makes the key expire. It applies to all writes, but to Incr only if it creates the key.
func KeyTTL(ttl time.Duration) Option { return Option{"ttl_ms": ttl.Milliseconds()} }

// LastRevision makes a write fail unless the key is at this revision.
func LastRevision(revision Revision) Option { return versionField("if_version", revision) }

// Minimum, Maximum and IfExists make Incr fail with PRECONDITION_FAILED, and write nothing, if the
// sum would be outside the bounds or the key is absent.
func Minimum(sum int64) Option { return Option{"minimum": sum} }
func Maximum(sum int64) Option { return Option{"maximum": sum} }
func IfExists() Option         { return Option{"if_exists": true} }

// WithPrevious makes a put or delete return the value that it has found: see Execute.
func WithPrevious() Option { return Option{"previous": true} }

// InKeyspace applies an operation of Txn to another keyspace. The user needs the rights of all keyspaces.
func InKeyspace(name string) Option { return Option{"keyspace": name} }

// Prefix, Start, End and Reverse apply to Keys and Scan. A range includes start and excludes end.
func Prefix(prefix string) Option { return field("prefix", prefix) }
func Start(start string) Option   { return field("start", start) }
func End(end string) Option       { return field("end", end) }
func Reverse() Option             { return Option{"reverse": true} }

// Match keeps the keys that match one of up to 64 patterns. It applies to Keys and Scan. As in NATS,
// dots separate tokens, "*" is one token, and a last ">" is the rest.
func Match(patterns ...string) Option {
	encoded := make([][]byte, len(patterns))
	for i, pattern := range patterns {
		encoded[i] = []byte(pattern)
	}
	return Option{"match": encoded}
}

// UpdatesOnly, MetaOnly and ResumeFrom apply to Watch. ResumeFrom takes the Cursor of an entry.
// The resumed watch misses no later change, but may repeat some up to that entry.
func UpdatesOnly() Option             { return Option{"values": false} }
func MetaOnly() Option                { return Option{"keys_only": true} }
func ResumeFrom(cursor string) Option { return Option{"cursor": cursor} }

// Op is an operation for Execute, Batch or Txn.
type Op struct {
	Verb, Key string // the verb is "get", "put", "delete", "purge", "incr", "touch" or "refresh"
	Value     []byte // of a put
	Option    Option // such as KeyTTL(time.Minute), LastRevision(revision) or Option{"by": 2}
}

// A refresh changes no value or revision, so its order among the writes does not matter (J6).
func (op Op) changesKey() bool { return op.Verb != "get" && op.Verb != "refresh" }

// Get reads a key. If the key is absent, the error is jetstream.ErrKeyNotFound.
func (kv *KeyValue) Get(ctx context.Context, key string) (*Entry, error) {
	r := kv.do(ctx, Op{Verb: "get", Key: key})
	if !r.Found {
		return nil, cmp.Or(r.err(), error(jetstream.ErrKeyNotFound))
	}
	return &Entry{r}, nil
}

// Put writes a key and returns its new revision.
func (kv *KeyValue) Put(ctx context.Context, key string, value []byte, opts ...Option) (Revision, error) {
	r := kv.do(ctx, Op{"put", key, value, merge(opts...)})
	return r.Version, r.err()
}

// Create writes a key that is absent. Otherwise the error matches jetstream.ErrKeyExists.
func (kv *KeyValue) Create(ctx context.Context, key string, value []byte, opts ...Option) (Revision, error) {
	return kv.Update(ctx, key, value, Revision{}, opts...)
}

// Update writes a key that is at rev. Otherwise the error matches jetstream.ErrKeyRevisionMismatch.
func (kv *KeyValue) Update(ctx context.Context, key string, value []byte, rev Revision, opts ...Option) (Revision, error) {
	return kv.Put(ctx, key, value, merge(opts...), LastRevision(rev))
}

// Delete removes a key. An absent key is not an error.
func (kv *KeyValue) Delete(ctx context.Context, key string, opts ...Option) error {
	return kv.do(ctx, Op{"delete", key, nil, merge(opts...)}).err()
}

// Purge removes a key with its past values, even if it is absent.
func (kv *KeyValue) Purge(ctx context.Context, key string, opts ...Option) error {
	return kv.do(ctx, Op{"purge", key, nil, merge(opts...)}).err()
}

// Incr adds to a decimal integer and returns the sum. An absent key counts as 0. If the sum exceeds
// an int64, the increment is applied and the error is SUM_TOO_LARGE.
func (kv *KeyValue) Incr(ctx context.Context, key string, by int64, opts ...Option) (int64, error) {
	r := kv.do(ctx, Op{"incr", key, nil, merge(merge(opts...), Option{"by": by})})
	sum, err := strconv.ParseInt(string(r.Value), 10, 64)
	if err == nil || r.Code != "" {
		return sum, r.err()
	}
	message := "the increment is applied, but its sum exceeds an int64; get the key"
	return 0, &Error{Code: "SUM_TOO_LARGE", Message: message, Revision: r.Version, cause: err}
}

// Touch sets the KeyTTL of a key, or removes it if none is given. An absent key has no revision.
func (kv *KeyValue) Touch(ctx context.Context, key string, opts ...Option) (Revision, error) {
	r := kv.do(ctx, Op{"touch", key, nil, merge(Option{"ttl_ms": nil}, merge(opts...))})
	return r.Version, r.err()
}

// Refresh keeps a key that is at rev for at least ttl more. The revision stays, and no watch is
// told. Otherwise, also after the key has expired, the error matches jetstream.ErrKeyRevisionMismatch.
func (kv *KeyValue) Refresh(ctx context.Context, key string, rev Revision, ttl time.Duration) error {
	return kv.do(ctx, refreshOp(key, rev, ttl)).err()
}

func refreshOp(key string, rev Revision, ttl time.Duration) Op {
	return Op{"refresh", key, nil, merge(LastRevision(rev), KeyTTL(ttl))}
}

// Execute runs one operation and returns its whole result, such as the Previous of a put or delete,
// or the Value and ExpiresAt of an incr.
func (kv *KeyValue) Execute(ctx context.Context, op Op) (*Entry, error) {
	r := kv.do(ctx, op)
	if r.Code != "" {
		return nil, r.err()
	}
	return &Entry{r}, nil
}

// Clear deletes all keys, including those of locks, and returns their number. It is not atomic.
// confirm must be the name of the keyspace. Each key gets a Delete, so J6 keeps its order.
func (kv *KeyValue) Clear(ctx context.Context, confirm string) (int64, error) {
	if confirm != kv.config.Keyspace {
		message := fmt.Sprintf("this would clear keyspace %s, but confirm is %q", kv.config.Keyspace, confirm)
		return 0, fail("MALFORMED_REQUEST", message, false).err()
	}
	var deleted int64
	for body := (Option{"limit": 1000, "keys_only": true, "consistency": "quorum"}); body["cursor"] != ""; {
		page := kv.call(ctx, "scan", body)[0]
		results, failure := make(chan *reply, len(page.Items)), page.err()
		for _, item := range page.Items {
			go func() { results <- kv.do(ctx, Op{Verb: "delete", Key: string(item.Key)}) }()
		}
		for range page.Items {
			r := <-results
			if failure = cmp.Or(failure, r.err()); r.Found {
				deleted++
			}
		}
		if body["cursor"] = page.Cursor; failure != nil {
			return deleted, failure
		}
	}
	return deleted, nil
}

// Keys returns the keys in order. Unlike in NATS KV, an empty result is not an error.
func (kv *KeyValue) Keys(ctx context.Context, opts ...Option) (keys []string, _ error) {
	for entry, err := range kv.Scan(ctx, merge(opts...), MetaOnly()) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, entry.Key())
	}
	return keys, nil
}

// Scan iterates over entries in key order, and ends after an error. Each page is a snapshot.
func (kv *KeyValue) Scan(ctx context.Context, opts ...Option) iter.Seq2[*Entry, error] {
	return func(yield func(*Entry, error) bool) {
		for body := merge(Option{"limit": 1000}, merge(opts...)); body["cursor"] != ""; {
			page := kv.call(ctx, "scan", body)[0]
			if body["cursor"] = page.Cursor; page.Code != "" {
				yield(nil, page.err())
			}
			for _, item := range page.Items {
				if !yield(&Entry{item}, nil) {
					return
				}
			}
		}
	}
}

// History returns the newest 64 writes of a key, or as many as Option{"limit": n} says, the oldest
// of them first. If there are none, the error is jetstream.ErrKeyNotFound.
func (kv *KeyValue) History(ctx context.Context, key string, opts ...Option) ([]*Entry, error) {
	body, versions := merge(Option{"limit": 64}, merge(opts...), field("key", key)), []*reply{}
	limit, _ := strconv.Atoi(fmt.Sprint(body["limit"]))
	for body["cursor"] != "" && (len(versions) < limit || len(versions) == 0) {
		body["limit"] = min(limit-len(versions), 1000)
		page := kv.call(ctx, "history", body)[0]
		if page.Code != "" {
			return nil, page.err()
		}
		for _, version := range page.Versions {
			version.Key = page.Key
		}
		versions, body["cursor"] = append(versions, page.Versions...), page.Cursor
	}
	if len(versions) == 0 {
		return nil, jetstream.ErrKeyNotFound
	}
	slices.Reverse(versions)
	return entries(versions), nil
}

// Batch executes independent operations in one request. Check Err of each result.
func (kv *KeyValue) Batch(ctx context.Context, ops ...Op) []*Entry {
	return entries(kv.call(ctx, "batch", nil, ops...))
}

// Txn applies all operations if every key in reads is still at its revision. Otherwise it applies
// none and fails with CONFLICT. After a retry, a result that is no longer stored has an Err.
func (kv *KeyValue) Txn(ctx context.Context, reads map[string]Revision, ops ...Op) ([]*Entry, error) {
	checks := []Option{}
	for key, revision := range reads {
		check := versionField("version", revision)
		if rest, ok := strings.CutPrefix(key, qualified); ok {
			check["keyspace"], key, _ = strings.Cut(rest, "/")
		}
		checks = append(checks, merge(field("key", key), check))
	}
	body := Option{"reads": checks}
	if slices.ContainsFunc(checks, kv.isForeign) || slices.ContainsFunc(ops, func(op Op) bool { return kv.isForeign(op.Option) }) {
		body["keyspace"] = kv.config.Keyspace
	}
	r := kv.call(ctx, "txn", body, ops...)[0]
	return entries(r.Results), r.err()
}

// qualified begins a key in the reads of Txn that continues with "<keyspace>/<key>". It is random, so no real key does.
var qualified = rand.Text()

func (kv *KeyValue) isForeign(fields Option) bool { return kv.keyspaceOf(fields) != kv.config.Keyspace }

func (kv *KeyValue) keyspaceOf(fields Option) string {
	name, _ := fields["keyspace"].(string)
	return cmp.Or(name, kv.config.Keyspace)
}

// KeyWatcher delivers the changes of a Watch. Updates is closed after Stop or a failure, and Err
// then returns the reason. Lag is how far the latest reply was behind the newest change.
type KeyWatcher struct {
	ctx     context.Context
	end     context.CancelCauseFunc
	updates chan *Entry
	lagMs   atomic.Int64
}

func (w *KeyWatcher) Updates() <-chan *Entry { return w.updates }
func (w *KeyWatcher) Stop() error            { w.end(nil); return nil }
func (w *KeyWatcher) Err() error             { return context.Cause(w.ctx) }
func (w *KeyWatcher) Lag() time.Duration     { return time.Duration(w.lagMs.Load()) * time.Millisecond }

// Watch follows one key, a pattern as in Match, or any prefix followed by ">". As in NATS KV, it delivers
// the current values, then nil, then every change. An expiry is a KeyValuePurge. It outlasts any outage.
func (kv *KeyValue) Watch(ctx context.Context, keys string, opts ...Option) (*KeyWatcher, error) {
	return kv.WatchFiltered(ctx, []string{keys}, opts...)
}

// WatchAll follows all keys.
func (kv *KeyValue) WatchAll(ctx context.Context, opts ...Option) (*KeyWatcher, error) {
	return kv.WatchFiltered(ctx, nil, opts...)
}

// filterOf returns the fields for the keys of a watch. One key or prefix needs no pattern, so it may have any bytes.
func filterOf(filters []string) (Option, error) {
	if len(filters) == 0 {
		return Option{}, nil
	} else if len(filters) == 1 && !slices.Contains(strings.Split(filters[0], "."), "*") {
		if prefix, ok := strings.CutSuffix(filters[0], ">"); ok {
			return Prefix(prefix), nil
		}
		return field("key", filters[0]), nil
	}
	for _, filter := range filters {
		if strings.HasSuffix(filter, ">") && !strings.HasSuffix("."+filter, ".>") {
			return nil, fail("MALFORMED_REQUEST", `beside * or other filters, ">" must follow a dot`, false).err()
		}
	}
	return Match(filters...), nil
}

// WatchFiltered is Watch for the keys that match one of up to 64 patterns, or for all keys if there is none.
func (kv *KeyValue) WatchFiltered(ctx context.Context, keys []string, opts ...Option) (*KeyWatcher, error) {
	body, err := filterOf(keys)
	if err != nil {
		return nil, err
	}
	body = merge(body, Option{"values": true, "limit": 1000}, merge(opts...))
	page := kv.call(ctx, "changes", body)[0]
	if page.Code != "" {
		return nil, page.err()
	}
	ctx, end := context.WithCancelCause(ctx)
	w := &KeyWatcher{ctx: ctx, end: end, updates: make(chan *Entry)}
	go func() {
		defer close(w.updates)
		for isInitial := body["values"] == true; ctx.Err() == nil; {
			changes := entries(page.Changes)
			if page.Code == "" {
				w.lagMs.Store(page.Lag_ms)
			}
			if isInitial && page.Current {
				changes, isInitial = append(changes, nil), false
			}
			for i, change := range changes {
				if i == len(page.Changes)-1 { // only the last change may skip the whole page
					change.r.Cursor = page.Cursor
				} else if change != nil {
					change.r.Cursor = cmp.Or(page.From, fmt.Sprint(body["cursor"]))
				}
				select {
				case w.updates <- change:
				case <-ctx.Done():
					return
				}
			}
			if page.Code == "" {
				body["cursor"] = page.Cursor
			}
			if page = kv.poll(ctx, body); page.Code != "" && !page.Retry {
				end(page.err())
			}
		}
	}()
	return w, nil
}

const pollWaitMin, pollWaitMax, pollWaitEach = 2 * time.Second, 30 * time.Second, 8 * time.Millisecond

// poll waits for changes. The more polls wait, the longer each does, so that their renewals cost the nodes little.
func (kv *KeyValue) poll(ctx context.Context, body Option) *reply {
	wait := min(max(time.Duration(kv.polls.Add(1))*pollWaitEach, pollWaitMin), pollWaitMax)
	defer kv.polls.Add(-1)
	ctx, stop := context.WithTimeout(ctx, wait+8*time.Second)
	defer stop()
	return kv.call(ctx, "changes", merge(body, Option{"wait_ms": wait.Milliseconds()}))[0]
}

// ---- Requests. The rules J1 to J12 are in docs/invariants.md. ----

var indefinite = []string{"OUTCOME_UNKNOWN", "CONSISTENCY_NOT_MET", "INTERNAL"}
var invalid = []string{"MALFORMED_REQUEST", "KEY_TOO_LARGE", "VALUE_TOO_LARGE"}
var final = slices.Concat(invalid, indefinite, []string{"", "PRECONDITION_FAILED", "CONFLICT", "QUOTA_EXCEEDED"})

// encoder sorts the fields, so that each attempt has the same bytes.
var encoder, _ = cbor.EncOptions{Sort: cbor.SortBytewiseLexical}.EncMode()

// reply is a reply, one of its items, or a failure. The names match the fields of docs/reference/requests.md.
type reply struct {
	Info
	shardMap
	Code, Message, Met, Cursor, From, Slice string
	Reason                                  string
	Key, Value, Previous, Data              []byte
	Version                                 Revision
	Expires_at, Time, Written_at            int64
	Since, Lag_ms                           int64
	Retry, Found, Current                   bool
	Results, Items, Changes, Versions       []*reply
	cause                                   error
}

// messageKind separates gets, refreshes and other writes, and the groups that they are sent to.
type messageKind struct {
	isWrite, changesKeys bool
	group                string
}

const bulkBytes, windowBytes = 16 << 10, 4 << 20

// window bounds the bulk writes in flight, so that a refresh can pass the others (J9). A unit is bulkBytes.
type window struct{ turn, units chan struct{} }

// enter waits for room, in order of arrival.
func (w window) enter(bytes int64) (leave func()) {
	count := min(bytes, windowBytes) / bulkBytes
	w.turn <- struct{}{}
	for range count {
		w.units <- struct{}{}
	}
	<-w.turn
	return func() {
		for range count {
			<-w.units
		}
	}
}

// message is one request. Callers may add operations to a shared message until it is sent.
type message struct {
	messageKind
	id, verb string
	route    route // of the next attempt
	ops      []Option
	results  []chan *reply
	callers  []context.Context // each ends when its call returns
	bytes    int64
	isSent   bool
	done     chan struct{}
}

// do executes one operation. It repeats it alone if the mistake may be another caller's (J5).
func (kv *KeyValue) do(ctx context.Context, op Op) *reply {
	if op.Option["previous"] == true { // the values of other callers could fill the reply
		return kv.call(ctx, op.Verb, nil, op)[0]
	}
	if r := kv.call(ctx, "", nil, op)[0]; !slices.Contains(invalid, r.Code) {
		return r
	}
	return kv.call(ctx, op.Verb, nil, op)[0]
}

// call returns the reply to a request, or for a batch the result of each operation.
// Without a verb, its operation may share a message with those of other callers (J4).
func (kv *KeyValue) call(ctx context.Context, verb string, body Option, ops ...Op) []*reply {
	deadline, _ := ctx.Deadline()
	ctx, stop := context.WithDeadline(ctx, cmp.Or(deadline, time.Now().Add(10*time.Second)))
	defer stop()
	own, bytes, written, encoded := []chan *reply{}, int64(0), []string{}, []Option{}
	for len(own) == 0 || verb == "batch" && len(own) < len(ops) {
		own = append(own, make(chan *reply, 1))
	}
	for _, op := range ops {
		encoded = append(encoded, merge(field("key", op.Key), op.Option, Option{"op": op.Verb}))
		if op.Verb == "put" {
			maps.Copy(encoded[len(encoded)-1], field("value", string(op.Value)))
		}
		if op.Verb != "get" {
			written = append(written, kv.keyspaceOf(op.Option)+" "+op.Key)
		}
		bytes += int64(400 + len(op.Key) + len(op.Value))
		if cancels, ok := kv.abandoned.Load(op.Key); ok && op.changesKey() { // J6
			for _, cancel := range *cancels.(*[]Option) {
				if r := kv.call(ctx, "cancel", cancel)[0]; r.Retry {
					return slices.Repeat([]*reply{noReply(false, r.err())}, len(own))
				}
			}
			kv.abandoned.CompareAndDelete(op.Key, cancels)
		}
	}
	if ctx.Err() != nil {
		return slices.Repeat([]*reply{noReply(false, ctx.Err())}, len(own))
	}

	var to route
	if verb != "txn" {
		to = kv.router.routeOf(ops)
	}

	kv.mu.Lock()
	isWrite, newest := len(written) > 0, kv.newest
	if verb != "" || kv.config.NoBatching {
		newest = map[messageKind]*message{}
	}
	kind := messageKind{isWrite, slices.ContainsFunc(ops, Op.changesKey), to.group}
	m := newest[kind]
	if m == nil || m.isSent || m.bytes+bytes > min(kv.nc.MaxPayload(), 1<<20)/2 {
		kv.number++
		m = &message{id: fmt.Sprint(kv.name, ":", kv.number), verb: verb, route: to, done: make(chan struct{})}
		go kv.send(m, newest[kind], merge(kv.config.Common, Option{"request_id": m.id}, body))
	}
	first := len(m.results)
	newest[kind], m.messageKind, m.bytes = m, kind, m.bytes+bytes
	m.ops, m.results = append(m.ops, encoded...), append(m.results, own...)
	m.callers = append(m.callers, ctx)
	kv.mu.Unlock()

	results := make([]*reply, len(own))
	for i := range own {
		select {
		case results[i] = <-own[i]:
		case <-ctx.Done():
			results[i] = noReply(isWrite, ctx.Err())
		}
		if results[i].Code == "OUTCOME_UNKNOWN" {
			results[i] = new(*results[i]) // other callers may have the same reply
			results[i].RequestID = m.id
		}
	}
	for i, op := range ops { // J6
		if op.changesKey() && results[min(i, len(own)-1)].Code == "OUTCOME_UNKNOWN" {
			cancels := []Option{merge(field("key", op.Key), Option{"index": first + i})}
			if verb == "txn" { // the lowest key in its first keyspace decides it
				keyspace, decidingKey, _ := strings.Cut(slices.Min(written), " ")
				if cancels[0] = field("key", decidingKey); keyspace != kv.config.Keyspace {
					cancels[0]["keyspace"] = keyspace
				}
			}
			cancels[0]["request_id"] = m.id
			kv.mu.Lock()
			earlier, _ := kv.abandoned.LoadOrStore(op.Key, &[]Option{})
			kv.abandoned.Store(op.Key, new(append(cancels, *earlier.(*[]Option)...)))
			kv.mu.Unlock()
		}
	}
	return results
}

// send lets callers join while the previous message is in flight (J4). It then repeats the message
// while a caller waits for a result that another attempt can bring (J1).
func (kv *KeyValue) send(m, previous *message, body Option) {
	defer kv.finish(m)
	if previous != nil {
		select {
		case <-previous.done:
		case <-time.After(5 * time.Millisecond):
		}
	}
	kv.mu.Lock()
	m.isSent = true
	kv.mu.Unlock()
	if m.changesKeys && m.bytes > bulkBytes {
		defer kv.window.enter(m.bytes)()
	}
	if len(m.ops) == 1 && m.verb != "batch" && m.verb != "txn" {
		m.verb, body = m.ops[0]["op"].(string), merge(body, m.ops[0])
		delete(body, "op")
	} else if len(m.ops) > 0 {
		m.verb, body["ops"] = cmp.Or(m.verb, "batch"), m.ops
	}
	for try, inDoubt := 0, false; m.isAwaited(0); try++ {
		r := kv.whole(m, body, time.Duration(min(try+1, 2))*time.Second)
		results, wasInDoubt := r.Results, inDoubt
		if m.verb != "batch" || r.Code != "" {
			results = slices.Repeat([]*reply{r}, len(m.results))
		}
		pause := min(25*time.Millisecond<<min(try, 5), 500*time.Millisecond)
		again := m.isAwaited(pause) && slices.ContainsFunc(results, func(r *reply) bool { return r.Retry })
		for i, r := range results { // J3
			isFinal := !r.Retry && slices.Contains(final, r.Code)
			if slices.Contains(indefinite, r.Code) {
				inDoubt = m.isWrite
			} else if wasInDoubt && !isFinal {
				r = noReply(true, r.err())
			}
			if (isFinal || !again) && len(m.results[i]) == 0 {
				m.results[i] <- r
			}
		}
		if !again {
			return
		}
		time.Sleep(pause)
	}
}

// finish lets the next message leave. It forgets this one, because its group may never get another.
func (kv *KeyValue) finish(m *message) {
	kv.mu.Lock()
	defer kv.mu.Unlock()
	if kv.newest[m.messageKind] == m {
		delete(kv.newest, m.messageKind)
	}
	close(m.done)
}

// isAwaited returns whether a caller would still wait after this pause.
func (m *message) isAwaited(pause time.Duration) bool {
	return slices.ContainsFunc(m.callers, func(ctx context.Context) bool {
		deadline, _ := ctx.Deadline()
		return ctx.Err() == nil && time.Until(deadline) > pause
	})
}

// whole makes one attempt, and fetches the slices of a reply that is larger than a message (J7).
func (kv *KeyValue) whole(m *message, body Option, timeout time.Duration) *reply {
	r, data := kv.attempt(m, body, timeout), []byte{}
	if r.Slice == "" {
		return r
	}
	for ; r.Slice != ""; data = append(data, r.Data...) {
		if r = kv.attempt(m, Option{"slice": r.Slice}, timeout); r.Code != "" {
			return noReply(false, r.err())
		}
	}
	r = &reply{}
	if err := cbor.Unmarshal(data, r); err != nil {
		return noReply(false, err)
	}
	return r
}

// attempt delivers a message at most once (J2). Only the first attempt takes its route (J10).
func (kv *KeyValue) attempt(m *message, body Option, timeout time.Duration) *reply {
	tail := "." + m.verb + "." + kv.config.Keyspace
	if body["keyspace"] != nil && (m.verb == "txn" || m.verb == "cancel") {
		tail = "." + m.verb // it would admit no other keyspace
	} else if !m.isWrite && (m.verb == "batch" || m.verb == "txn") {
		tail += ".read" // a read-only user may use only this subject
	} else if m.verb == "scan" || m.verb == "history" || m.verb == "changes" {
		waitMs, _ := body["wait_ms"].(int64)
		timeout += max(2*time.Second, time.Duration(waitMs)*time.Millisecond)
	}
	data, err := encoder.Marshal(body)
	if err != nil {
		return fail("MALFORMED_REQUEST", err.Error(), false)
	} else if kv.nc.IsClosed() {
		return fail("CLIENT_CLOSED", "the NATS connection is closed", false)
	}
	if m.verb == "txn" && len(data) > 4096 {
		timeout += 5 * time.Second // a repeat could abort it
	} else if len(data) > bulkBytes {
		timeout = max(timeout, 2*time.Second) // a busy node takes 1.5 s, and a copy would add to its load
	}
	to := m.route
	if m.route = (route{}); kv.router.isOpen(to) {
		subject := kv.config.Root + ".shard." + to.shard + tail
		r, err := kv.request(subject, data, timeout)
		kv.router.learn(to, r, err)
		if err != nats.ErrNoResponders && err != errForbidden {
			return m.outcome(subject, r, err)
		}
	}
	r, err := kv.request(kv.config.Root+tail, data, timeout)
	return m.outcome(kv.config.Root+tail, r, err)
}

var errForbidden = errors.New("NATS forbids the subject")

// request returns a reply or an error of NATS. nats.go shows a forbidden subject only after the timeout.
func (kv *KeyValue) request(subject string, data []byte, timeout time.Duration) (*reply, error) {
	before, r := kv.nc.LastError(), &reply{}
	msg, err := kv.nc.Request(subject, data, timeout)
	if err == nil {
		return r, cbor.Unmarshal(msg.Data, r)
	}
	if after := kv.nc.LastError(); after != before && strings.Contains(fmt.Sprint(after), `Publish to "`+subject+`"`) {
		return nil, errForbidden
	}
	return nil, err
}

// outcome returns the reply, or turns an error of NATS into a failure.
func (m *message) outcome(subject string, r *reply, err error) *reply {
	switch err {
	case nil:
		return r
	case nats.ErrNoResponders:
		return fail("SHARD_UNAVAILABLE", "no node serves "+subject+"; is bus_kv running?", true)
	case nats.ErrBadSubject:
		return fail("KEYSPACE_UNKNOWN", subject+" is not a subject; check Keyspace and Root", false)
	case nats.ErrMaxPayload:
		return fail("VALUE_TOO_LARGE", "the request exceeds the max_payload of NATS", false)
	case errForbidden:
		return fail("FORBIDDEN", "NATS forbids "+subject+"; see `bus-kv permissions`", false)
	}
	return noReply(m.isWrite, err)
}

func fail(code, message string, retry bool) *reply {
	return &reply{Code: code, Message: message, Retry: retry}
}

func noReply(mayBeApplied bool, cause error) *reply {
	code, text := "SHARD_UNAVAILABLE", "no reply: "
	if mayBeApplied {
		code, text = "OUTCOME_UNKNOWN", "may be applied: "
	}
	return &reply{Code: code, Message: fmt.Sprint(text, cause), Retry: true, cause: cause}
}

func (r *reply) err() error {
	if r.Code == "" {
		return nil
	}
	return &Error{r.Code, r.Message, r.Retry, r.RequestID, r.Met, r.Version, r.Cursor, r.Since, r.Reason, r.Expires_at, r.cause}
}

func field(name, bytes string) Option { return Option{name: []byte(bytes)} }

func versionField(name string, revision Revision) Option {
	if revision == (Revision{}) {
		return Option{name: nil}
	}
	return Option{name: revision}
}

func merge(opts ...Option) Option {
	merged := Option{}
	for _, opt := range opts {
		maps.Copy(merged, opt)
	}
	return merged
}

func entries(replies []*reply) (list []*Entry) {
	for _, r := range replies {
		list = append(list, &Entry{r})
	}
	return list
}

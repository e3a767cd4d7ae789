package buskv

// bus_kv/coordination/DESIGN.md has the keys and steps of a lock, which the clients of all languages follow.

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	counterKey      = "_lock/counter"
	pausedKey       = "_lock/paused"
	numbersPerEpoch = 1_000_000
	foreverMs       = int64(3_162_240_000_000)
	placeTTLMax     = 5 * time.Second
	pauseTime       = 50 * time.Millisecond
	tryRounds       = 5 // a free lock takes two
)

// ErrLocked and ErrLockLost match, with errors.Is, the errors with the codes LOCK_TIMEOUT and LOCK_LOST.
var (
	ErrLocked   = errors.New("the lock is held or awaited by someone else")
	ErrLockLost = errors.New("the lock is not held")
)

// Lock is a held lock. It keeps itself alive until Unlock, and is safe for concurrent use.
type Lock struct {
	refresher *refresher
	token     uint64
	contender *contender
}

// Lock waits for a lock, in order of arrival, until ctx ends. The end of ctx does not end the
// holding. The lock of a dead holder is free after ttl, which is at least 100 ms. After an error,
// nothing is held or queued.
func (kv *KeyValue) Lock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return (&contender{kv: kv, ttl: ttl, waits: true}).acquire(ctx, name)
}

// TryLock is like Lock, but fails with ErrLocked instead of waiting.
func (kv *KeyValue) TryLock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return (&contender{kv: kv, ttl: ttl}).acquire(ctx, name)
}

// Token is greater than that of every earlier holder.
func (l *Lock) Token() uint64 { return l.token }

// Context ends before the lock can expire, and at Unlock. Its cause matches ErrLockLost. It has the
// values of the context that acquired the lock.
func (l *Lock) Context() context.Context { return l.refresher.ctx }

// Err is nil while the lock is held. It reads the clock, so it is right after a pause.
func (l *Lock) Err() error { return l.refresher.err() }

// Require returns the reads, which may be nil, and one more. With these, Txn commits only while the
// lock is held. The lock may be in another keyspace of the cluster.
func (l *Lock) Require(reads map[string]Revision) map[string]Revision {
	all := map[string]Revision{}
	maps.Copy(all, reads)
	all[qualified+l.refresher.kv.config.Keyspace+"/"+l.refresher.key] = l.refresher.revision
	return all
}

// Unlock gives up the lock. It never fails, because a lock that is not deleted expires, and it takes
// at most two seconds.
func (l *Lock) Unlock() {
	l.refresher.end("it was released")
	l.contender.leave(l.refresher.revision, 2*time.Second)
}

var atQuorum = Option{"consistency": "quorum"}

// alone executes one operation at quorum. It shares no message, so no other shard can delay it.
func (kv *KeyValue) alone(ctx context.Context, op Op) *reply {
	return kv.call(ctx, op.Verb, atQuorum, op)[0]
}

// contender is one acquisition of a lock.
type contender struct {
	kv                        *KeyValue
	ttl                       time.Duration
	id, prefix, holder, place string
	queued                    *refresher // nil unless the place was written and may still exist
	waits, hasClaimed         bool
}

func (c *contender) acquire(ctx context.Context, name string) (lock *Lock, err error) {
	if name == "" || len(name) > 1000 || c.ttl < 100*time.Millisecond {
		return nil, fail("MALFORMED_REQUEST", "a lock needs a name of 1 to 1,000 bytes, and a TTL of 100 ms or more", false).err()
	}
	random := make([]byte, 16)
	rand.Read(random)
	c.id, c.prefix = fmt.Sprintf("%x", random), "_lock/"+strings.NewReplacer("%", "%25", "/", "%2F").Replace(name)+"/"
	c.holder = c.prefix + "holder"
	defer func() {
		if lock == nil {
			c.leave(Revision{}, time.Second)
		}
	}()
	for round := 0; c.waits || round < tryRounds; round++ {
		if lock, err = c.round(ctx); lock != nil {
			return lock, nil
		} else if ctx.Err() != nil {
			return nil, ctx.Err()
		} else if e, ok := errors.AsType[*Error](err); ok {
			if !c.waits || !(e.Retry || e.Code == "CURSOR_TOO_OLD" || slices.Contains(indefinite, e.Code)) {
				return nil, err
			}
			time.Sleep(pauseTime)
		}
	}
	return nil, c.locked()
}

// round looks at the keys, and takes the one step that they call for.
func (c *contender) round(ctx context.Context) (*Lock, error) {
	holder := c.kv.alone(ctx, Op{Verb: "get", Key: c.holder})
	if holder.Code != "" {
		return nil, holder.err()
	} else if c.isOwn(holder) {
		return c.confirm(ctx, holder.Version)
	} else if holder.Found && !c.waits {
		return nil, c.locked()
	}
	if c.queued == nil || c.queued.err() != nil {
		// A claim may have committed since the look, but none can after this.
		if err := c.enqueue(ctx); err != nil || c.hasClaimed {
			return nil, err
		}
	}
	switch ahead, err := c.placeAhead(ctx); {
	case err != nil:
		return nil, err
	case ahead != "":
		return nil, c.waitUntilGone(ctx, ahead)
	case holder.Found:
		return nil, c.waitUntilGone(ctx, c.holder)
	}
	return nil, c.claim(ctx)
}

// isOwn says whether this contender has written the holder key.
func (c *contender) isOwn(holder *reply) bool {
	_, rest, _ := strings.Cut(string(holder.Value), " ")
	return strings.HasPrefix(rest, c.id+" ")
}

// draw returns a ticket or token that is greater than all earlier ones of the keyspace.
func (c *contender) draw(ctx context.Context) (uint64, error) {
	r := c.kv.alone(ctx, Op{"incr", counterKey, nil, Option{"ttl_ms": foreverMs}})
	count, err := strconv.ParseUint(string(r.Value), 10, 63)
	if r.Code == "" && err != nil {
		return 0, notANumber(counterKey)
	}
	return r.Version[0]*numbersPerEpoch + count, r.err()
}

func notANumber(key string) error {
	return fail("PRECONDITION_FAILED", key+" is not a number below 2^63: put the last token there", false).err()
}

// enqueue takes a place. A waiter that has lost its place keeps its ticket.
func (c *contender) enqueue(ctx context.Context) error {
	if c.place == "" {
		ticket, err := c.draw(ctx)
		if err != nil {
			return err
		}
		c.place = fmt.Sprintf("%squeue/%020d-%s", c.prefix, ticket, c.id)
	}
	ttl, sent := min(c.ttl, placeTTLMax), time.Now()
	put := c.kv.alone(ctx, Op{"put", c.place, nil, KeyTTL(ttl)})
	if put.Code == "" {
		c.queued = c.kv.keep(ctx, c.place, put.Version, ttl, sent)
	}
	return put.err()
}

func (c *contender) placeAhead(ctx context.Context) (string, error) {
	body := merge(atQuorum, Start(c.prefix+"queue/"), End(c.place), Reverse(), MetaOnly(), Option{"limit": 1})
	for entry, err := range c.kv.Scan(ctx, body) {
		if err != nil {
			return "", err
		}
		return entry.Key(), nil
	}
	return "", nil
}

// waitUntilGone watches a key until it is gone. It returns earlier if the own place is.
func (c *contender) waitUntilGone(ctx context.Context, key string) error {
	body := merge(atQuorum, field("key", key), MetaOnly(), Option{"values": true})
	for exists := false; c.queued.err() == nil; {
		page := c.kv.call(ctx, "changes", body)[0]
		for _, change := range page.Changes {
			exists = change.Op == "put"
		}
		if page.Code != "" || page.Current && !exists {
			return page.err()
		} else if !c.waits {
			return c.locked()
		}
		body["cursor"], body["wait_ms"] = page.Cursor, min(c.ttl.Milliseconds(), 2000)
	}
	return nil
}

// claim tries to become the holder. The next look tells the outcome, even if the reply is lost.
func (c *contender) claim(ctx context.Context) error {
	reads := []Option{
		merge(field("key", c.holder), versionField("version", Revision{})),
		merge(field("key", c.place), versionField("version", c.queued.revision)),
	}
	c.hasClaimed = true
	r := c.kv.call(ctx, "txn", merge(atQuorum, Option{"reads": reads}),
		Op{"put", c.holder, fmt.Appendf(nil, "- %s ", c.id), KeyTTL(c.ttl)},
		Op{Verb: "delete", Key: c.place})[0]
	c.queued.end("it has served, or may have expired")
	if r.Code == "" {
		c.queued = nil
	} else if r.Code == "CONFLICT" {
		return nil
	}
	return r.err()
}

// confirm draws a token, and writes it to the holder key. If that is unchanged, nobody has held the
// lock between.
func (c *contender) confirm(ctx context.Context, claimed Revision) (*Lock, error) {
	if c.queued != nil {
		if err := c.dequeue(ctx); err != nil {
			return nil, err
		}
	}
	if paused := c.kv.alone(ctx, Op{Verb: "get", Key: pausedKey}); paused.Code != "" {
		return nil, paused.err()
	} else if paused.Found {
		return nil, fail("SHARD_UNAVAILABLE", "a restore is replacing the keyspace of the lock; try again in a moment", true).err()
	}
	oldKey := c.prefix + "token" // exists if a client of release 0.3.0 has used the name
	old := c.kv.alone(ctx, Op{Verb: "get", Key: oldKey})
	if old.Code != "" {
		return nil, old.err()
	}
	token, err := c.draw(ctx)
	if err != nil {
		return nil, err
	} else if old.Found {
		last, err := strconv.ParseUint(string(old.Value), 10, 63)
		if err != nil {
			return nil, notANumber(oldKey)
		}
		token = max(token, last+1)
		r := c.kv.alone(ctx, Op{"put", oldKey, fmt.Append(nil, token), merge(LastRevision(old.Version), Option{"ttl_ms": foreverMs})})
		if r.Code != "" {
			return nil, unlessRefused(r)
		}
	}
	sent := time.Now() // the holder's time counts from here
	r := c.kv.alone(ctx, Op{"put", c.holder, fmt.Appendf(nil, "%d %s ", token, c.id), merge(LastRevision(claimed), KeyTTL(c.ttl))})
	if r.Code != "" || age(sent) > c.ttl/2 { // the caller would begin with little time left
		return nil, unlessRefused(r)
	}
	return &Lock{c.kv.keep(ctx, c.holder, r.Version, c.ttl, sent), token, c}, nil
}

// unlessRefused returns the failure of a write, or nil if only its condition did not hold.
func unlessRefused(r *reply) error {
	if r.Code == "PRECONDITION_FAILED" {
		return nil
	}
	return r.err()
}

func (c *contender) dequeue(ctx context.Context) error {
	if c.queued != nil {
		c.queued.end("the waiter has left")
	}
	err := c.kv.alone(ctx, Op{Verb: "delete", Key: c.place}).err()
	if err == nil {
		c.queued = nil
	}
	return err
}

// leave releases the lock that has this revision, or without one leaves the queue. After wait, it
// goes on in the background. A key that it fails to delete expires.
func (c *contender) leave(revision Revision, wait time.Duration) {
	ctx, done := context.Background(), make(chan struct{})
	go func() {
		defer close(done)
		// A claim requires the place, so none commits after its deletion.
		if revision == (Revision{}) && (c.place == "" || c.dequeue(ctx) != nil || !c.hasClaimed) {
			return
		}
		for revision == (Revision{}) || c.kv.alone(ctx, Op{"delete", c.holder, nil, LastRevision(revision)}).Code == "PRECONDITION_FAILED" {
			// A write without a reply, or a restore, may have given the key another revision.
			holder := c.kv.alone(ctx, Op{Verb: "get", Key: c.holder})
			if !c.isOwn(holder) {
				return
			}
			revision = holder.Version
			for c.kv.alone(ctx, Op{Verb: "get", Key: pausedKey}).Found { // the restore's copy is the one to delete
				time.Sleep(pauseTime)
			}
		}
	}()
	select {
	case <-done:
	case <-time.After(wait):
	}
}

func (c *contender) locked() error {
	return &Error{Code: "LOCK_TIMEOUT", Message: c.holder + ": " + ErrLocked.Error(), cause: ErrLocked}
}

// refresher keeps a key alive, and decides when it counts as lost. That is final.
type refresher struct {
	kv       *KeyValue
	key      string
	revision Revision
	ttl      time.Duration
	ctx      context.Context
	cancel   context.CancelCauseFunc
	mu       sync.Mutex // guards sent
	sent     time.Time  // when the newest successful refresh was sent
}

func (kv *KeyValue) keep(ctx context.Context, key string, revision Revision, ttl time.Duration, sent time.Time) *refresher {
	k := &refresher{kv: kv, key: key, revision: revision, ttl: ttl, sent: sent}
	k.ctx, k.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	go k.run()
	return k
}

func (k *refresher) end(why string) {
	k.cancel(&Error{Code: "LOCK_LOST", Message: k.key + " is not held: " + why + "; begin again", cause: ErrLockLost})
}

// check ends the refresher if its time is up, and returns the age of its newest successful refresh.
func (k *refresher) check() time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	passed := age(k.sent)
	if passed >= k.ttl/10*9 {
		k.end("no refresh has succeeded in time")
	}
	return passed
}

func (k *refresher) err() error {
	k.check()
	return context.Cause(k.ctx)
}

func (k *refresher) run() {
	for tried := (time.Time{}); k.err() == nil; {
		passed := k.check()
		untilDue := max(k.ttl/4-passed, k.ttl/10-age(tried))
		if untilDue <= 0 {
			tried, untilDue = time.Now(), k.ttl/10
			go k.refresh(tried)
		}
		select { // timers stop while the machine is suspended, so no sleep is long
		case <-time.After(min(untilDue, k.ttl/10*9-passed, time.Second)):
		case <-k.ctx.Done():
		}
	}
}

func (k *refresher) refresh(sent time.Time) {
	ctx, stop := context.WithTimeout(k.ctx, min(k.ttl/2, 10*time.Second))
	defer stop()
	r := k.kv.alone(ctx, refreshOp(k.key, k.revision, k.ttl))
	if r.Code == "PRECONDITION_FAILED" {
		k.end("it has expired, or someone has changed it")
	} else if r.Code == "" && k.err() == nil {
		k.mu.Lock()
		defer k.mu.Unlock()
		if sent.After(k.sent) {
			k.sent = sent
		}
	}
}

// age returns the time since t. Only the system clock counts a suspension.
func age(t time.Time) time.Duration { return max(time.Since(t), time.Since(t.Round(0))) }

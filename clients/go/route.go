package buskv

// A router follows the shard map, so that a message reaches the primary of its keys without a hop.
// The map is only a hint: every node answers for every key, on every subject (J10).
// Calls start the reads of the map (J11). So an idle client has no timer and no goroutine.

import (
	"bytes"
	"cmp"
	"errors"
	"math/rand/v2"
	"sort"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"golang.org/x/crypto/blake2b"
)

const (
	directFormat = 3 // from this format on, a shard's subject takes plain requests
	hashBytes    = 8

	// The gap between two reads of the map grows with its size, because a node must encode all of it.
	gapMin, gapPerShard = time.Second, 4 * time.Millisecond
	gapsMax             = 30 // between two reads, if nothing casts doubt on the map

	firstReadWait     = 250 * time.Millisecond
	unservedPause     = time.Second
	silentPause       = 10 * time.Second // a frozen primary keeps its subscriptions after the failover
	forbiddenPause    = 10 * time.Minute // NATS logs each violation
	backgroundTimeout = 2 * time.Second
)

// shardMap holds the fields of the reply to map that a router needs.
type shardMap struct {
	Map_version, Format int64
	Settings            struct{ Round_trip_ms int64 }
	Keyspaces           map[string]struct{ Policy, Consistency string }
	Shards              []struct {
		ID, Group, Primary, State, To string
		Start                         []byte
	}
}

// route leads to the primary of a group, through the subject of one of its shards.
// The zero value stands for the general subjects.
type route struct{ group, shard, primary string }

// table is one version of the map. It never changes.
type table struct {
	version           int64
	isHashed          bool
	keepsGetsInRegion bool
	starts            [][]byte          // the ascending positions at which the shards start
	groups            []string          // the group of each of these
	groupOfShard      map[string]string // by the shard's id
	routes            map[string]route  // by group
}

type router struct {
	kv *KeyValue

	mu        sync.Mutex // guards the fields below
	table     *table
	paused    map[string]time.Time // group -> until when it gets its messages on the general subjects
	due       time.Time            // the first call after this time starts a read
	backoff   int                  // in gaps; it doubles with each read that does not help
	isReading bool
	isDoubted bool
}

// newRouter returns a router that reads nothing before start.
func newRouter(kv *KeyValue) *router {
	return &router{kv: kv, table: &table{}, paused: map[string]time.Time{}, backoff: 1, isReading: true}
}

// start reads the first map. It waits only briefly, because calls work without one.
func (ro *router) start(cancelled <-chan struct{}) {
	done := make(chan struct{})
	go func() { ro.read(); close(done) }()
	select {
	case <-done:
	case <-cancelled:
	case <-time.After(firstReadWait):
	}
}

// routeOf returns the route that all operations have in common, or else the zero value.
func (ro *router) routeOf(ops []Op) route {
	ro.mu.Lock()
	t := ro.table
	if !ro.isReading && time.Now().After(ro.due) {
		ro.isReading = true
		go ro.read()
	}
	ro.mu.Unlock()

	group := ""
	for _, op := range ops {
		// The nodes have a connection of their own for the general subject of refreshes (C15).
		if len(t.routes) == 0 || op.Verb == "refresh" || op.Verb == "get" && t.keepsGetsInRegion {
			return route{}
		}
		own := t.groupOf(op.Key)
		if group = cmp.Or(group, own); group != own {
			return route{}
		}
	}
	return t.routes[group]
}

// isOpen returns whether a message may take this route now.
func (ro *router) isOpen(to route) bool {
	ro.mu.Lock()
	defer ro.mu.Unlock()
	return to != route{} && len(ro.table.routes) > 0 && time.Now().After(ro.paused[to.group])
}

// learn takes the outcome of an attempt on a route: a reply, or an error of NATS.
func (ro *router) learn(to route, r *reply, err error) {
	ro.mu.Lock()
	defer ro.mu.Unlock()
	switch {
	case err == nil && ro.table.agrees(to, r):
		return
	case errors.Is(err, errForbidden):
		ro.table, ro.due = &table{}, time.Now().Add(forbiddenPause)
	case errors.Is(err, nats.ErrNoResponders):
		ro.paused[to.group] = time.Now().Add(unservedPause)
	case errors.Is(err, nats.ErrTimeout):
		ro.paused[to.group] = time.Now().Add(silentPause)
	}
	if soon := ro.after(ro.backoff); !ro.isDoubted && len(ro.table.routes) > 0 && soon.Before(ro.due) {
		ro.due = soon
	}
	ro.isDoubted = true
}

// read replaces the table, and sets the time of the next read. After a failure the old table stays.
func (ro *router) read() {
	ro.mu.Lock()
	old := ro.table
	ro.mu.Unlock()
	t, failure := ro.fetch(len(old.routes) == 0)

	ro.mu.Lock()
	defer ro.mu.Unlock()
	if failure != "" || ro.isDoubted && t.version == old.version {
		ro.backoff = min(2*ro.backoff, gapsMax)
	} else {
		ro.backoff = 1
	}
	ro.isReading, ro.isDoubted = false, false
	switch {
	case failure == "FORBIDDEN" || ro.table != old: // a call may have been forbidden meanwhile
		ro.table, ro.due = &table{}, time.Now().Add(forbiddenPause)
	case failure != "":
		ro.due = ro.after(ro.backoff)
	default:
		ro.table = t
		ro.due = ro.after(gapsMax)
	}
}

// fetch returns the table of a node's map, or the code of a failure. A probe finds out whether
// permissions and imports admit the shards' subjects. A call would have to wait for its timeout to learn that.
func (ro *router) fetch(probes bool) (_ *table, failure string) {
	kv := ro.kv
	r := kv.whole(&message{verb: "map"}, Option{"cached": true}, backgroundTimeout)
	if r.Code != "" {
		return nil, r.Code
	}
	t := newTable(r.shardMap, kv.config)
	if !probes || len(t.routes) == 0 {
		return t, ""
	}
	to := t.routes[t.groups[rand.N(len(t.groups))]] // not always the same, which may be unavailable
	probe, _ := encoder.Marshal(field("key", "\x00"))
	_, err := kv.request(kv.config.Root+".shard."+to.shard+".get."+kv.config.Keyspace, probe, backgroundTimeout)
	if errors.Is(err, errForbidden) {
		return nil, "FORBIDDEN"
	} else if err != nil {
		return nil, "SHARD_UNAVAILABLE"
	}
	return t, ""
}

// after returns the time in about so many gaps. Chance spreads the reads of all clients after a failover.
func (ro *router) after(gaps int) time.Time {
	wait := time.Duration(gaps) * (gapMin + time.Duration(len(ro.table.starts))*gapPerShard)
	return time.Now().Add(wait/2 + rand.N(wait))
}

func newTable(m shardMap, config Config) *table {
	t := &table{version: m.Map_version, groupOfShard: map[string]string{}, routes: map[string]route{}}
	if m.Format < directFormat {
		return t
	}
	keyspace := m.Keyspaces[config.Keyspace]
	level, _ := config.Common["consistency"].(string)
	t.isHashed = keyspace.Policy == "hash"
	t.keepsGetsInRegion = m.Settings.Round_trip_ms > 0 && cmp.Or(level, keyspace.Consistency) == "one"
	for _, shard := range m.Shards {
		t.starts, t.groups = append(t.starts, shard.Start), append(t.groups, shard.Group)
		t.groupOfShard[shard.ID] = shard.Group
		// A shard that moves would take the messages of its old group along.
		if _, ok := t.routes[shard.Group]; !ok || shard.State == "active" && shard.To == "" {
			t.routes[shard.Group] = route{shard.Group, shard.ID, shard.Primary}
		}
	}
	return t
}

// groupOf returns the group of a key. For a key without a shard, any group can give the refusal.
func (t *table) groupOf(key string) string {
	if len(t.routes) == 1 {
		return t.groups[0]
	}
	position := []byte(key)
	if t.isHashed {
		hash, _ := blake2b.New(hashBytes, nil)
		hash.Write(position)
		position = append(hash.Sum(nil), key...)
	}
	next := sort.Search(len(t.starts), func(i int) bool { return bytes.Compare(t.starts[i], position) > 0 })
	return t.groups[max(next-1, 0)]
}

// agrees returns whether a reply and its results come from where the table expects them.
// A moved shard keeps its id, so only the node of a get can show the move.
func (t *table) agrees(to route, r *reply) bool {
	for _, result := range r.Results {
		if !t.agrees(to, result) {
			return false
		}
	}
	isOtherNode := r.Node != "" && r.Node != to.primary && r.Consistency != "one"
	return r.Code != "" || r.Shard == "" || t.groupOfShard[r.Shard] == to.group && !isOtherNode
}

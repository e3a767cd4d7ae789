package main

import (
	"math/rand/v2"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"
)

// steadyLoop makes independent calls at a mean rate (a Poisson process). It picks each verb and key at random.
// A call's time counts from when it was due, so a pause of the store or of the generator hides no slow call.
// A call that fails counts as callTimeout, so a fast refusal does not look like a fast reply.
func steadyLoop(j job, c client, records []record, r *result) {
	var lock sync.Mutex
	var running sync.WaitGroup
	var late []time.Duration
	verbs, took := strings.Split(j.Verb, ","), map[string][]time.Duration{}
	cpuBeforeS, due := cpuS(), time.Now()
	start := due.Add(duration(j.WarmupS))
	for end := start.Add(duration(j.Seconds)); due.Before(end); due = due.Add(duration(rand.ExpFloat64() / j.PerS)) {
		sleepUntil(due)
		verb, due := verbs[rand.IntN(len(verbs))], due
		running.Go(func() {
			lateBy := time.Since(due)
			err := c.call(verb, 0, records[rand.IntN(len(records))])
			elapsed := time.Since(due)
			lock.Lock()
			defer lock.Unlock()
			if err == nil {
				r.Succeeded++
			} else {
				r.Failed[err.Error()]++
				elapsed = max(elapsed, callTimeout)
			}
			if !due.Before(start) {
				took[verb], late = append(took[verb], elapsed), append(late, lateBy)
			}
		})
		runtime.Gosched() // the call begins before this thread sleeps
	}
	running.Wait()
	r.PerS, r.CPUS, r.LateMs = float64(len(late))/j.Seconds, cpuS()-cpuBeforeS, latenciesOf(late).P50Ms
	r.ByVerb = map[string]latencies{}
	for _, verb := range verbs {
		r.ByVerb[verb] = latenciesOf(took[verb])
	}
}

// sleepUntil is more exact than time.Sleep, which is up to a millisecond late. That is more than a get takes.
func sleepUntil(due time.Time) {
	for early := time.Until(due); early > 0; early = time.Until(due) {
		timeout := syscall.NsecToTimeval(early.Nanoseconds())
		syscall.Select(0, nil, nil, nil, &timeout) // a signal may end it early
	}
}

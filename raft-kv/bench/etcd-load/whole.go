// Measures whole requests: the clock starts before the first request, and stops after the last
// reply. Unlike a window in a steady load, that is exact even if a request takes seconds.

package main

import (
	"context"
	"sync"
	"time"
)

// unlimited is the context of requests that only processTimeout limits.
var unlimited = context.Background()

// repeat returns a load in which each client calls send again and again, with its own number.
func repeat(send func(client int)) load {
	var repeated load
	for client := range *clients {
		repeated.requests = append(repeated.requests, func(context.Context) error {
			send(client)
			return nil
		})
	}
	return repeated
}

// once returns a load that cannot be repeated. Its work counts as that many operations.
func once(operations int, work func()) load {
	send := func(context.Context) error {
		work()
		return nil
	}
	return load{requests: []request{send}, operationsEach: operations, isOnce: true}
}

// onceEach returns a load in which the clients share the calls of work for each number below count.
func onceEach(count int, work func(number int)) load {
	return once(count, func() { inParallel(count, *clients, work) })
}

// measureWhole runs a load, and returns the usage before and after it. A failure ends the process.
func measureWhole(load load, results *recorder) (before, after usage) {
	var span time.Duration
	if !load.isOnce {
		sendFor(*warmUp, load, results)
		span = *duration
	}

	before = currentUsage()
	results.measuring.Store(true)
	sendFor(span, load, results)
	results.measuring.Store(false)
	after = currentUsage()

	if *settle > 0 {
		time.Sleep(*settle)
		after.servers = currentUsage().servers
	}
	return before, after
}

// sendFor lets each client send requests until the time is over, but at least one.
func sendFor(span time.Duration, load load, results *recorder) {
	end := time.Now().Add(span)
	inParallel(len(load.requests), len(load.requests), func(client int) {
		for isOver := false; !isOver; isOver = time.Now().After(end) {
			began := time.Now()
			check(load.requests[client](unlimited))
			if !load.recordsItself {
				results.record(time.Since(began))
			}
		}
	})
}

// inParallel calls work for each number below count, with at most limit calls at the same time.
func inParallel(count, limit int, work func(number int)) {
	slots := make(chan struct{}, limit)
	var running sync.WaitGroup
	for number := range count {
		slots <- struct{}{}
		running.Go(func() {
			work(number)
			<-slots
		})
	}
	running.Wait()
}

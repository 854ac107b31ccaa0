// Runs etcd's test clients, which record each request, response and watch event.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	requestsPerSecond = 400
	requestBurst      = 200
	keyCount          = 10
	// Deletions look alike, so each concurrent one multiplies the orders that the validation tries.
	concurrentDeletionsMax = 3
)

type load struct {
	endpoints []string
	log       *zap.Logger

	clients   *client.ClientSet
	running   sync.WaitGroup
	finish    chan struct{}
	compactor compactor

	// On each node, an observer watches all keys until it has seen the last revision.
	observers    *client.ClientSet
	lastRevision chan int64
	observed     chan error
}

func newLoad(endpoints []string, log *zap.Logger) *load {
	ids := identity.NewIDProvider()
	begun := time.Now()
	return &load{
		endpoints:    endpoints,
		log:          log,
		clients:      client.NewSet(ids, begun),
		finish:       make(chan struct{}),
		observers:    client.NewSet(ids, begun),
		lastRevision: make(chan int64, 1),
		observed:     make(chan error, 1),
	}
}

// start starts all clients. The caller must call close, also after an error.
func (l *load) start(ctx context.Context, s scenario) error {
	// The validation demands a recorded read of the empty store.
	reader, err := l.clients.NewClient(l.endpoints)
	if err != nil {
		return err
	}
	if _, err := reader.Get(ctx, "key"); err != nil {
		return err
	}

	go func() {
		l.observed <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg:              zap.NewNop(),
			Endpoints:       l.endpoints,
			MaxRevisionChan: l.lastRevision,
			ClientSet:       l.observers,
		})
	}()

	if err := l.startTraffic(ctx, s.traffic); err != nil {
		return err
	}
	if s.compacts {
		return l.startCompactions(ctx, s.traffic)
	}
	return nil
}

func (l *load) startTraffic(ctx context.Context, kind traffic.Traffic) error {
	requests := traffic.RunTrafficLoopParam{
		QPSLimiter:     rate.NewLimiter(requestsPerSecond, requestBurst),
		IDs:            l.clients.IdentityProvider(),
		LeaseIDStorage: identity.NewLeaseIDStorage(),
		KeyStore:       traffic.NewKeyStore(keyCount, "key"),
		Storage:        traffic.NewKubernetesStorage(),
		Finish:         l.finish,

		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(concurrentDeletionsMax),
	}
	watches := traffic.RunWatchLoopParam{
		Config:     traffic.WatchDefault,
		QPSLimiter: requests.QPSLimiter,
		KeyStore:   requests.KeyStore,
		Storage:    requests.Storage,
		Finish:     l.finish,
		Logger:     l.log,
	}

	return errors.Join(
		traffic.SimulateKeyValueTraffic(
			ctx, &l.running, &traffic.KeyValueHigh, l.endpoints, l.clients, kind, requests),
		traffic.SimulateWatchTraffic(
			ctx, &l.running, &traffic.WatchDefault, l.endpoints, l.clients, kind, watches),
	)
}

func (l *load) startCompactions(ctx context.Context, kind traffic.Traffic) error {
	l.compactor.Traffic = kind
	settings := traffic.RunCompactLoopParam{Period: traffic.CompactionDefault.Period, Finish: l.finish}
	return traffic.SimulateCompactionTraffic(
		ctx, &l.running, &traffic.CompactionDefault, l.endpoints, l.clients, &l.compactor, settings)
}

// stop ends the traffic with an acknowledged write, which tells the last revision.
func (l *load) stop(ctx context.Context) error {
	close(l.finish)
	l.running.Wait()
	// Writes whose clients have given up may still be on their way.
	time.Sleep(time.Second)

	writer, err := l.clients.NewClient(l.endpoints)
	if err != nil {
		return err
	}
	_, err = writer.Put(ctx, "tombstone", "true")
	return err
}

func (l *load) waitForObservers(revision int64) error {
	l.lastRevision <- revision

	select {
	case err := <-l.observed:
		return err
	case <-time.After(timeout):
		return fmt.Errorf("a watch has not reached revision %d after %v", revision, timeout)
	}
}

// close disconnects all clients, and returns what they have recorded.
func (l *load) close() []report.ClientReport {
	close(l.lastRevision)
	return slices.Concat(l.clients.Reports(), l.observers.Reports())
}

// A compactor turns a panic of etcd's compaction loop into an error. The loop panics if the first
// node reports a lower revision than before.
type compactor struct {
	traffic.Traffic
	err error
}

func (c *compactor) RunCompactLoop(
	ctx context.Context, recorder *client.RecordingClient, settings traffic.RunCompactLoopParam,
) {
	defer func() {
		if cause := recover(); cause != nil {
			c.err = fmt.Errorf("the revision of node 1 has probably gone back: %v", cause)
		}
	}()
	c.Traffic.RunCompactLoop(ctx, recorder, settings)
}

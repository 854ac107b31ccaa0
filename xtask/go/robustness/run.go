// Makes one run: starts a cluster, records its history under faults, and validates that.

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// A run with fewer revisions proves too little. Most runs have several hundred.
const revisionsMin = 50

type runner struct {
	options
	scenario scenario
	log      *zap.Logger
	result   result
}

func run(o options, s scenario, folder string) result {
	file, err := os.Create(filepath.Join(folder, "driver.log"))
	if err != nil {
		return result{problems: []error{err}}
	}
	defer file.Close()
	encoder := zapcore.NewConsoleEncoder(zap.NewDevelopmentEncoderConfig())
	log := zap.New(zapcore.NewCore(encoder, file, zap.InfoLevel))

	r := runner{options: o, scenario: s, log: log}
	if err := r.runCluster(folder); err != nil {
		r.result.note("no history to validate", err)
	} else {
		r.validate()
	}
	return r.result
}

func (r *runner) runCluster(folder string) error {
	c := newCluster(r.server, r.addresses, r.scenario.snapshotsOften, folder)
	defer func() { r.result.note("processes", c.close()) }()

	c.network.delay = r.scenario.roundTrip / 2
	if err := c.start(); err != nil {
		return err
	}
	if err := r.record(c); err != nil {
		return err
	}

	r.result.snapshots = c.countInLogs(r.server.snapshotMessage)
	r.result.partitions = c.network.partitions
	r.result.effectivePartitions = c.network.effectivePartitions
	return nil
}

// record fails only if the clients cannot start. It notes later problems and continues, because
// the history may explain them.
func (r *runner) record(c *cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), r.duration+4*timeout)
	defer cancel()

	load := newLoad(c.endpoints(), r.log)
	defer func() { r.result.reports = load.close() }()
	if err := load.start(ctx, r.scenario); err != nil {
		return err
	}

	// The first fault should find some data.
	time.Sleep(time.Second)
	r.result.note("faults", r.injectFaults(c, load.clients.BaseTime()))
	r.result.note("recovery", c.waitUntilHealthy())

	r.result.note("last write", load.stop(ctx))
	r.result.note("compactions", load.compactor.err)

	r.result.lastRevision = report.OperationsMaxRevision(load.clients.Reports())
	r.result.note("watches of all keys", load.waitForObservers(r.result.lastRevision))
	r.result.note("hashes", c.compareHashes(r.result.lastRevision))
	return nil
}

func (r *runner) injectFaults(c *cluster, historyStart time.Time) error {
	random := rand.New(rand.NewPCG(r.scenario.seed, 1))
	for begun := time.Now(); time.Since(begun) < r.duration; {
		fault := pick(random, r.faults)
		r.result.faults = append(r.result.faults, fault.name)
		r.log.Info("fault", zap.String("name", fault.name), zap.Duration("at", time.Since(historyStart)))

		if err := fault.inject(c, random); err != nil {
			return fmt.Errorf("%s: %w", fault.name, err)
		}
		time.Sleep(millisecondsBetween(random, 700, 1700))
	}
	return nil
}

func (r *runner) validate() {
	if r.result.lastRevision < revisionsMin {
		r.result.gap = fmt.Errorf("the clients have made fewer than %d changes", revisionsMin)
	}

	h := history{reports: r.result.reports, hasUniqueRevisions: r.scenario.traffic.ExpectUniqueRevision()}
	err := h.derivePersisted(r.result.lastRevision)
	if errors.Is(err, errUnseenRevision) && r.scenario.compacts {
		r.result.gap = fmt.Errorf("only linearizability was checked: %w", err)
	} else {
		r.result.note("history", err)
	}

	r.result.history = h
	r.result.note("validation", h.check(r.log))
}

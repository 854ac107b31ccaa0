// Reports the result of each run, and decides whether all runs together have proved enough.
//
// A run is incomplete if no check failed, but the clients made too few changes, or only
// linearizability was checked. The other checks must know which write created each revision. That
// is unknown if a write got no response, and its revision was compacted before any client saw it.
//
// The runs prove too little if at least half of them are incomplete, if most partitions blocked no
// traffic, or if no node installed a snapshot in 40 runs or more.

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"

	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

type verdict string

const (
	passed     verdict = "passed"
	incomplete verdict = "incomplete"
	failed     verdict = "FAILED"
)

// coverage counts the cases that runs have reached.
type coverage struct {
	snapshots           int
	partitions          int
	effectivePartitions int
}

type result struct {
	problems []error
	// Why the run proves less than it should, or nil.
	gap error

	// What the clients have recorded, and what the validation got.
	reports []report.ClientReport
	history history

	lastRevision int64
	faults       []string
	coverage
}

// note fails the run if a step has returned an error.
func (r *result) note(step string, err error) {
	if err != nil {
		r.problems = append(r.problems, fmt.Errorf("%s: %w", step, err))
	}
}

func (r *result) verdict() verdict {
	switch {
	case len(r.problems) > 0:
		return failed
	case r.gap != nil:
		return incomplete
	default:
		return passed
	}
}

func (r *result) print() {
	requests := traffic.CalculateStats(r.reports, 0, math.MaxInt64)
	events := 0
	for _, client := range r.reports {
		events += client.WatchEventCount()
	}

	fmt.Printf("  faults: %s\n", strings.Join(r.faults, ", "))
	fmt.Printf("  %s: %d requests answered and %d not, %d revisions, %d events\n",
		r.verdict(), requests.Successes, requests.Failures, r.lastRevision, events)
	if r.gap != nil {
		fmt.Printf("    %v\n", r.gap)
	}
	for _, problem := range r.problems {
		fmt.Printf("    %v\n", problem)
	}
}

// keepOrRemove adds the history to the folder of a failed run, and removes that of any other.
func (r *result) keepOrRemove(folder string) error {
	if r.verdict() != failed {
		return os.RemoveAll(folder)
	}

	text, err := json.Marshal(r.reports)
	if err != nil {
		return err
	}
	fmt.Printf("    the history, the logs and the data are in %s\n", folder)
	return os.WriteFile(filepath.Join(folder, "history.json"), text, 0o600)
}

// A summary counts the runs that have not failed.
type summary struct {
	passed     int
	incomplete int
	coverage
}

func (s *summary) add(r result) {
	if r.verdict() == passed {
		s.passed++
	} else {
		s.incomplete++
	}

	s.snapshots += r.snapshots
	s.partitions += r.partitions
	s.effectivePartitions += r.effectivePartitions
}

func (s *summary) print() {
	fmt.Printf("%d passed, %d incomplete\n", s.passed, s.incomplete)
	fmt.Printf("%d snapshots installed; %d of %d partitions held bytes back\n",
		s.snapshots, s.effectivePartitions, s.partitions)
}

func (s *summary) check() error {
	switch {
	case s.incomplete >= s.passed:
		return errors.New("at least half of the runs are incomplete; make more, or use a less busy machine")
	case 2*s.effectivePartitions < s.partitions:
		return errors.New("most partitions had no effect; check that the kernel supports sock_diag(7)")
	case s.snapshots == 0 && s.passed+s.incomplete >= scenarioCount/2:
		return errors.New("no node has installed a snapshot; allow all faults, and check server.go")
	default:
		return nil
	}
}

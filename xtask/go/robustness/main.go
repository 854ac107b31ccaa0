// Sends the traffic of etcd's robustness tests to three nodes, injects faults, and lets etcd's
// validation judge the history. `cargo xtask robustness` builds and starts this program.
//
// The validation checks linearizability (with Porcupine), watches, and reads at old revisions. All
// nodes must end with the same data, and no difference from etcd is tolerated. The values are small
// and stay in memory, the membership does not change, and there is no TLS.
//
// A seed chooses the traffic, the settings and the faults, but not the requests and their timing,
// so a failure may not repeat. Every second run has 50 ms RTT between the nodes. The program stops
// at the first run that fails, keeps its history, logs and data, and prints their folder. Copy them
// before you try the seed again.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// options are the same for all runs. `cargo xtask robustness` has the defaults.
type options struct {
	server    server
	addresses []string
	firstSeed uint64
	runs      int
	duration  time.Duration
	faults    []fault
	folder    string
}

func main() {
	options, err := parseOptions()
	if err == nil {
		err = runAll(options)
	}

	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func parseOptions() (o options, err error) {
	raftKVPath := flag.String("raft-kv", "", "Test this raft-kv")
	etcdPath := flag.String("etcd", "", "Test this etcd instead")
	addresses := flag.String("addresses", "", "Listen on these nine addresses, separated by commas")
	faultNames := flag.String("faults", "", "Inject only these faults, separated by commas")
	flag.Uint64Var(&o.firstSeed, "seed", 0, "Start with this seed")
	flag.IntVar(&o.runs, "runs", 0, "Make this number of runs")
	flag.DurationVar(&o.duration, "duration", 0, "Inject faults for this time in each run")
	flag.StringVar(&o.folder, "folder", "", "Keep data, logs and histories in this directory")
	flag.Parse()

	o.addresses = strings.Split(*addresses, ",")
	hasAddresses := len(o.addresses) == nodeCount*addressesPerNode
	hasServer := *raftKVPath != "" || *etcdPath != ""
	if !hasServer || !hasAddresses || o.runs <= 0 || o.duration <= 0 || o.folder == "" {
		return o, errors.New("some options are missing; run `cargo xtask robustness`")
	}

	o.server = raftKV(*raftKVPath)
	if *etcdPath != "" {
		o.server = etcd(*etcdPath)
	}
	o.faults, err = faultsNamed(*faultNames)
	return o, err
}

// runAll stops at the first run that fails. One of etcd's observers that misses the last revision
// never ends, and would disturb later runs.
func runAll(o options) error {
	var sum summary
	for i := range o.runs {
		scenario := scenarioOf(o.firstSeed + uint64(i))
		fmt.Println(scenario)
		folder := filepath.Join(o.folder, fmt.Sprint(scenario.seed))
		if err := errors.Join(os.RemoveAll(folder), os.MkdirAll(folder, 0o700)); err != nil {
			return err
		}

		result := run(o, scenario, folder)
		if result.verdict() == passed && sum.passed == 0 {
			result.note("falsified history", checkFalsified(result.history))
		}
		result.print()

		if err := result.keepOrRemove(folder); err != nil {
			return err
		}
		if result.verdict() == failed {
			return fmt.Errorf("a run has failed; try it again with `--runs 1 --seed %d`", scenario.seed)
		}
		sum.add(result)
	}

	sum.print()
	return sum.check()
}

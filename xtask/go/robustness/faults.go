// Kills, pauses and disconnects nodes. Each fault ends before the next one starts.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"time"
)

type fault struct {
	name string
	// Whether the victim is the leader. Otherwise, it is any node.
	hitsLeader bool
	effect     func(incident) error
}

var allFaults = []fault{
	{name: "kill", effect: kill},
	{name: "kill-leader", effect: kill, hitsLeader: true},
	{name: "kill-all", effect: killAll},
	{name: "term", effect: terminate},
	{name: "pause", effect: pause},
	{name: "pause-leader", effect: pause, hitsLeader: true},
	{name: "isolate", effect: isolate},
	{name: "isolate-leader", effect: isolate, hitsLeader: true},
	{name: "cut-one-link", effect: cutOneLink, hitsLeader: true},
	{name: "move-leader", effect: moveLeader, hitsLeader: true},
}

// An incident has the random choices for one fault.
type incident struct {
	cluster  *cluster
	victim   *node
	peer     *node
	duration time.Duration
}

// faultsNamed parses names that are separated by commas. An empty list means all faults.
func faultsNamed(list string) ([]fault, error) {
	if list == "" {
		return allFaults, nil
	}

	var names []string
	for _, f := range allFaults {
		names = append(names, f.name)
	}

	var chosen []fault
	for name := range strings.SplitSeq(list, ",") {
		position := slices.Index(names, name)
		if position < 0 {
			return nil, fmt.Errorf("there is no fault %q; choose from %s", name, strings.Join(names, ", "))
		}
		chosen = append(chosen, allFaults[position])
	}
	return chosen, nil
}

func (f fault) inject(c *cluster, random *rand.Rand) (err error) {
	victim := pick(random, c.nodes)
	if f.hitsLeader {
		if victim, err = c.leader(); err != nil {
			return err
		}
	}

	return f.effect(incident{
		cluster: c,
		victim:  victim,
		peer:    pick(random, c.peersOf(victim)),
		// Some faults are shorter than the election timeout, and most are longer.
		duration: millisecondsBetween(random, 200, 1700),
	})
}

func kill(i incident) error {
	return restart([]*node{i.victim}, syscall.SIGKILL, i.duration)
}

func killAll(i incident) error {
	return restart(i.cluster.nodes, syscall.SIGKILL, 0)
}

func terminate(i incident) error {
	return restart([]*node{i.victim}, syscall.SIGTERM, i.duration)
}

func restart(nodes []*node, signal syscall.Signal, downtime time.Duration) error {
	for _, n := range nodes {
		if err := n.stop(signal); err != nil {
			return err
		}
	}

	time.Sleep(downtime)

	for _, n := range nodes {
		if err := n.start(); err != nil {
			return err
		}
	}
	return nil
}

func pause(i incident) error {
	if err := i.victim.signal(syscall.SIGSTOP); err != nil {
		return err
	}
	time.Sleep(i.duration)
	return i.victim.signal(syscall.SIGCONT)
}

func isolate(i incident) error {
	i.cluster.network.separate(i.victim, i.cluster.peersOf(i.victim), i.duration)
	return nil
}

func cutOneLink(i incident) error {
	i.cluster.network.separate(i.victim, []*node{i.peer}, i.duration)
	return nil
}

// moveLeader retries, because an election or a peer that is behind can make a transfer fail.
func moveLeader(i incident) error {
	return retry(func(ctx context.Context) error {
		leader, err := i.cluster.leader()
		if err != nil || leader == i.peer {
			return err
		}

		status, err := i.peer.admin.Status(ctx, i.peer.clientAddress)
		if err != nil {
			return err
		}
		_, err = leader.admin.MoveLeader(ctx, status.Header.MemberId)
		return err
	})
}

func pick[T any](random *rand.Rand, choices []T) T {
	return choices[random.IntN(len(choices))]
}

func millisecondsBetween(random *rand.Rand, low, high int) time.Duration {
	return time.Duration(low+random.IntN(high-low)) * time.Millisecond
}

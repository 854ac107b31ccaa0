// Chooses the traffic and the settings of a run from its seed.

package main

import (
	"fmt"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

// scenarioCount consecutive seeds cover all combinations of traffic and settings.
const scenarioCount = 80

// The round trip between distant nodes.
const distantRoundTrip = 50 * time.Millisecond

type namedTraffic struct {
	name string
	traffic.Traffic
}

var traffics = []namedTraffic{
	{"EtcdPutDeleteLease", traffic.EtcdPutDeleteLease},
	{"Kubernetes", traffic.Kubernetes},
	{"EtcdPut", traffic.EtcdPut},
	{"KubernetesCreateDelete", traffic.KubernetesCreateDelete},
	{"EtcdDelete", traffic.EtcdDelete},
}

type scenario struct {
	seed    uint64
	traffic namedTraffic
	// With frequent snapshots, a node that was away catches up from a snapshot.
	snapshotsOften bool
	// Whether a client compacts the history.
	compacts bool
	// What the network adds between two nodes.
	roundTrip time.Duration
}

func scenarioOf(seed uint64) scenario {
	s := scenario{
		seed:           seed,
		traffic:        traffics[seed%uint64(len(traffics))],
		snapshotsOften: seed%2 == 1,
		// Compactions can make a history incomplete, so three runs of eight have none.
		compacts: seed%4 != 0 && seed%8 != 3,
	}

	// Every second run is at a distance. After eight seeds, odd and even ones change places.
	if (seed+seed/8)%2 == 1 {
		s.roundTrip = distantRoundTrip
	}
	return s
}

func (s scenario) String() string {
	text := fmt.Sprintf("seed %d: traffic %s", s.seed, s.traffic.name)
	if s.snapshotsOften {
		text += ", frequent snapshots"
	}
	if s.compacts {
		text += ", compactions"
	}
	if s.roundTrip > 0 {
		text += fmt.Sprintf(", %v between the nodes", s.roundTrip)
	}
	return text
}

// Collects latencies and CPU times, and makes the report.

package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// report is the output of etcd-load. Times are in microseconds.
type report struct {
	Rate       float64 `json:"ops_per_second"`
	P50        int64   `json:"p50_us"`
	P99        int64   `json:"p99_us"`
	ServerTime float64 `json:"server_cpu_us_per_op"`
	ClientTime float64 `json:"client_cpu_us_per_op"`
	// The cores that other processes and the kernel's threads kept busy.
	OtherCores float64 `json:"other_cores"`
	Errors     int     `json:"errors"`
	FirstError string  `json:"first_error,omitempty"`
}

// recorder collects the outcomes of all clients. It needs 8 bytes for each operation.
type recorder struct {
	measuring atomic.Bool

	mutex      sync.Mutex
	latencies  []time.Duration
	errors     int
	firstError string
}

// record counts an operation that ends during the measurement, even if it began before. Otherwise
// slow replies would be missing, and a slow cluster would look better.
func (r *recorder) record(latency time.Duration) {
	if !r.measuring.Load() {
		return
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.latencies = append(r.latencies, latency)
}

func (r *recorder) fail(err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.errors == 0 {
		r.firstError = err.Error()
	}
	r.errors++
}

// waitForOperations prolongs a measurement that has too few operations for a median.
func (r *recorder) waitForOperations() {
	const operationsMin = 10

	deadline := time.Now().Add(requestTimeout)
	for r.count() < operationsMin && time.Now().Before(deadline) {
		time.Sleep(10 * time.Millisecond)
	}
}

func (r *recorder) count() int {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return len(r.latencies)
}

func (r *recorder) report(before, after usage, operationsEach int) report {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	count := len(r.latencies)
	if count == 0 {
		log.Fatalf("no operation ended during the measurement, and %d failed %s", r.errors, r.firstError)
	}
	slices.Sort(r.latencies)

	operations := float64(count * operationsEach)
	elapsed := after.at.Sub(before.at)
	servers := after.servers - before.servers
	client := after.client - before.client
	others := max(0, after.machine-before.machine-servers-client)
	return report{
		Rate:       operations / elapsed.Seconds(),
		P50:        r.latencies[count/2].Microseconds(),
		P99:        r.latencies[count*99/100].Microseconds(),
		ServerTime: float64(servers.Microseconds()) / operations,
		ClientTime: float64(client.Microseconds()) / operations,
		OtherCores: others.Seconds() / elapsed.Seconds(),
		Errors:     r.errors,
		FirstError: r.firstError,
	}
}

// usage is the CPU time that was used up to some moment.
type usage struct {
	at                       time.Time
	servers, client, machine time.Duration
}

func currentUsage() usage {
	now := usage{at: time.Now(), client: processorTime(os.Getpid()), machine: machineTime()}
	if *pids != "" {
		for pid := range strings.SplitSeq(*pids, ",") {
			now.servers += processorTime(must(strconv.Atoi(pid)))
		}
	}
	return now
}

// processorTime includes all threads of a process, and the kernel's work for them.
func processorTime(pid int) time.Duration {
	// The id that clock_getcpuclockid(3) returns on Linux.
	clock := int32(^pid<<3 | 2)

	var used unix.Timespec
	if err := unix.ClockGettime(clock, &used); err != nil {
		log.Fatalf("cannot read the CPU time of process %d: %v", pid, err)
	}
	return time.Duration(used.Nano())
}

// machineTime is the time for which the CPUs were busy, all together.
func machineTime() time.Duration {
	const tick = 10 * time.Millisecond

	var user, nice, system, idle, ioWait, irq, softIRQ int64
	stat := string(must(os.ReadFile("/proc/stat")))
	must(fmt.Sscanf(stat, "cpu %d %d %d %d %d %d %d", &user, &nice, &system, &idle, &ioWait, &irq, &softIRQ))
	return time.Duration(user+nice+system+irq+softIRQ) * tick
}

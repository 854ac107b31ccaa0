// Starts, signals and stops the process of one node. No node outlives this program.

package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

type node struct {
	id int
	// Peers connect to proxyAddress, from where the network forwards to peerAddress.
	proxyAddress  string
	peerAddress   string
	clientAddress string

	program   string
	arguments []string
	dataDir   string
	logPath   string
	network   *network

	// A client whose requests are not part of the history.
	admin *clientv3.Client
	// The newest process, or nil before the first start. The network reads it concurrently.
	process atomic.Pointer[process]
}

type process struct {
	*os.Process
	// Closed after the process has ended and its proxy has stopped listening.
	ended chan struct{}
}

// start returns when the node accepts connections.
func (n *node) start() error {
	log, err := os.OpenFile(n.logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()

	// The proxy ends with the process, so that a dead node refuses connections.
	proxy, err := net.Listen("tcp", n.proxyAddress)
	if err != nil {
		return err
	}

	command := exec.Command(n.program, n.arguments...)
	command.Stdout = log
	command.Stderr = log
	// Both servers read settings from the environment.
	command.Env = []string{}
	// Unlike Ctrl-C, this also ends a paused node.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		proxy.Close()
		return err
	}

	ended := make(chan struct{})
	n.process.Store(&process{command.Process, ended})
	go n.network.serve(proxy, n)
	go func() {
		command.Wait()
		proxy.Close()
		close(ended)
	}()

	return n.waitUntilListening()
}

func (n *node) waitUntilListening() error {
	for begun := time.Now(); time.Since(begun) < timeout; time.Sleep(10 * time.Millisecond) {
		if err := n.checkRunning(); err != nil {
			return err
		}
		if connection, err := net.Dial("tcp", n.peerAddress); err == nil {
			return connection.Close()
		}
	}
	return fmt.Errorf("node %d does not listen after %v; see %s", n.id, timeout, n.logPath)
}

func (n *node) checkRunning() error {
	select {
	case <-n.process.Load().ended:
		return fmt.Errorf("node %d has ended by itself; see %s", n.id, n.logPath)
	default:
		return nil
	}
}

// signal fails if the node has ended. Otherwise, a kill and a restart would hide a crash.
func (n *node) signal(signal syscall.Signal) error {
	if err := n.checkRunning(); err != nil {
		return err
	}
	return n.process.Load().Signal(signal)
}

// stop sends a signal, and waits until the process has ended.
func (n *node) stop(signal syscall.Signal) error {
	if err := n.signal(signal); err != nil {
		return err
	}

	select {
	case <-n.process.Load().ended:
		return nil
	case <-time.After(timeout):
		return fmt.Errorf("node %d still runs %v after signal %d; see %s", n.id, timeout, signal, n.logPath)
	}
}

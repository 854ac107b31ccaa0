// Package testserver gives Kubernetes' storage tests a node of raft-kv instead of an etcd.
//
// `cargo xtask kubernetes` puts this file in place of the one with the same name in
// k8s.io/apiserver, and sets RAFT_KV to the program. The tests themselves are not changed.
package testserver

import (
	"context"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns settings that a test can change. Only the progress interval has an effect.
func NewTestConfig(testing.TB) *embed.Config {
	return &embed.Config{}
}

// RunEtcd starts a node that ends with the test, and returns a client for it.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	address := startNode(t, settings)
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	check(t, err)
	t.Cleanup(func() { client.Close() })

	// The node serves a read as soon as it is the leader.
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err = client.KV.Get(ctx, "ready")
	check(t, err)

	// Some tests count the requests.
	lists := recorders.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = recorders.NewKVRecorder(client.KV, lists), lists
	return client
}

// startNode returns the address of a new node, once it accepts connections.
func startNode(t testing.TB, settings *embed.Config) string {
	program := os.Getenv("RAFT_KV")
	if program == "" {
		t.Fatal("RAFT_KV is not set; run `cargo xtask kubernetes`")
	}

	free, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	address := free.Addr().String()
	free.Close()

	node := exec.Command(program, "serve", "--id=1", "--cluster=1="+address,
		"--data-dir="+t.TempDir(), "--segment-bytes=4MiB", "--exit-with-stdin")
	if settings != nil && settings.WatchProgressNotifyInterval > 0 {
		interval := settings.WatchProgressNotifyInterval.String()
		node.Args = append(node.Args, "--watch-progress-notify-interval="+interval)
	}
	node.Stderr = t.Output()
	_, err = node.StdinPipe()
	check(t, err)
	check(t, node.Start())
	t.Cleanup(func() {
		node.Process.Kill()
		node.Wait()
	})

	// The client would wait for a second after a refused connection.
	for begun := time.Now(); time.Since(begun) < time.Minute; time.Sleep(5 * time.Millisecond) {
		if connection, err := net.Dial("tcp", address); err == nil {
			connection.Close()
			return address
		}
	}
	t.Fatalf("the node does not listen on %s; see its output above", address)
	return ""
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

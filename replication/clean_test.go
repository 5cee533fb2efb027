package replication

import (
	"bytes"
	"math/rand/v2"
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// The cleaner can work for hours. In the meantime, the node goes on looking for expired records and at the free space.
func TestExpiryDoesNotWaitForCleaner(t *testing.T) {
	log, err := storage.Open("log", storage.Options{ManualCommit: true, FS: vfs.NewMem()})
	require.NoError(t, err)
	cleaning, looked, release := make(chan struct{}, 1), make(chan struct{}, 1), make(chan struct{})
	signal := func(c chan struct{}) {
		select {
		case c <- struct{}{}:
		default:
		}
	}
	n, err := Start(Options{
		Tick: time.Millisecond, CleanInterval: time.Millisecond,
		Transport: port{&hub{nodes: map[core.NodeID]chan *core.Message{}}},
		Free: func() (free, size int64) {
			if bytes.Contains(debug.Stack(), []byte("(*Cleaner).Run(")) {
				signal(cleaning)
				<-release
			} else if bytes.Contains(debug.Stack(), []byte("(*Node).expire")) {
				signal(looked)
			}
			return 1 << 40, 1 << 41
		},
		Core: core.Config{
			Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, Quorum: 1, MaxLag: 10_000,
			ElectionTicks: 10, ReportTicks: 5, TimeoutTicks: 1000, Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
		},
	})
	require.NoError(t, err)
	<-cleaning
	for range 3 {
		<-looked
	}
	close(release)
	n.Stop()
	require.NoError(t, log.Close())
}

package sim

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/internal/upload"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// clone is a single server that runs on a copy of a disk, without delays and faults. It implements upload.Node.
type clone struct {
	log  *storage.Log
	core *core.Core
}

func (c clone) Term() uint64                                { return c.core.BasicStatus().Term }
func (c clone) Catalog() *catalog.Catalog                   { return c.core.Catalog() }
func (c clone) Partitions() readpath.Reader                 { return readpath.Reader{Log: c.log, Catalog: c.Catalog()} }
func (c clone) Barrier(context.Context) (uint64, error)     { return c.log.EndOffset(), nil }
func (clone) DiskTight() bool                               { return false }
func (clone) Damaged(*storage.CorruptionError)              {}
func (clone) SawClaim(context.Context, uint64)              {}
func (clone) MajoritySawClaim(context.Context, uint64) bool { return true }

func (c clone) Clocks(context.Context) (low, high int64) {
	low, high, _ = c.core.Clocks()
	return low, high
}

func (c clone) Append(_ context.Context, a *core.Append) error {
	c.core.Append(a)
	c.finishWrites()
	return a.Err
}

func (c clone) finishWrites() {
	for out := c.core.Ready(); len(out.Writes) > 0; out = c.core.Ready() {
		for _, w := range out.Writes {
			c.core.Written(w, w.Do(c.log))
		}
	}
}

// runClone starts a server on an outdated copy of a disk, with the original's prefix. It must report the conflict, and write only claims.
func (b *bucketService) runClone(disk *vfs.Mem) {
	ctx, rng := context.Background(), b.stream("clones")
	log, err := storage.Open(dir, storage.Options{
		FS: disk, Executor: executor.NewManual(time.Unix(1, 0)), ManualCommit: true, SegmentBytes: storage.MinSegmentBytes,
	})
	if err != nil {
		b.violated("open the copy of a disk: %v", err)
	}
	defer log.Close() // the disk is thrown away
	c := clone{log: log}
	c.core, err = core.New(core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: electionTicks, ReportTicks: reportTicks, TimeoutTicks: timeoutTicks,
		Log: log, Rand: rand.New(rand.NewPCG(rng.Uint64(), 2)),
		Now: func() (unix, uptime time.Duration) { return epoch + b.now, b.now + 1 },
	})
	if err != nil {
		b.violated("start the copy of a disk: %v", err)
	}
	c.finishWrites()
	u := upload.New(upload.Options{
		Config: upload.Config{Bucket: b.objects, Interval: b.interval, Keep: b.keep, Former: b.former},
		Log:    log, Node: c, Now: func() time.Duration { return b.now }, Random: rng.Uint64, Serial: true, Logger: slog.New(slog.DiscardHandler),
		Tier: upload.TierOptions{Leaving: func(int64) ([]catalog.Start, error) { return nil, nil }},
	})
	before := maps.Clone(b.objects)
	u.Ship(ctx, true)
	u.Maintain(ctx)
	u.Tier(ctx)
	for _, key := range append(before.keys(), b.objects.keys()...) {
		newClaim := before[key] == nil && strings.HasPrefix(key, "writer/")
		if !newClaim && !bytes.Equal(before[key], b.objects[key]) {
			b.violated("a copy changes %s, although two servers use the prefix", key)
		}
	}
	if err := u.Status().Err; !errors.Is(err, upload.ErrConflict) {
		b.violated("a copy does not say that two servers use the prefix: %v", err)
	}
}

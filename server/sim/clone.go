package sim

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
)

// singleServer is a server that an operator has started by mistake. It runs without delays and faults. It implements
// upload.Node.
type singleServer struct {
	log  *storage.Log
	core *core.Core
}

// Term returns the server's current Raft term.
func (c singleServer) Term() uint64             { return c.core.BasicStatus().Term }
func (c singleServer) Catalog() *catalog.Reader { return c.core.Catalog() }

// Partitions returns a reader of the partitions in the server's local log.
func (c singleServer) Partitions() readpath.Reader {
	return readpath.Reader{Log: c.log, Catalog: c.Catalog()}
}

// ReadIndex returns the log's end offset at once, because a single server has no other node to ask.
func (c singleServer) ReadIndex(context.Context) (uint64, error) { return c.log.EndOffset(), nil }

// MayPruneBucket always allows the uploader to delete old objects from the bucket.
func (singleServer) MayPruneBucket(context.Context) bool { return true }

// DiskTight reports whether disk space is low, which it never is for this server.
func (singleServer) DiskTight() bool { return false }

// Damaged ignores a report of corruption, because a single server has no other node to repair it from.
func (singleServer) Damaged(*storage.CorruptionError) {}

// SawClaim would tell the leader that this node sees its ownership marker in the bucket. A single server need not.
func (singleServer) SawClaim(context.Context, uint64) {}

// MajoritySawClaim reports whether a majority sees the leader's ownership marker in the bucket. A single server is its
// own majority.
func (singleServer) MajoritySawClaim(context.Context, uint64) bool { return true }

// Clocks returns a lower and an upper bound for the current time, in Unix milliseconds.
func (c singleServer) Clocks(context.Context) (low, high int64) {
	low, high, _ = c.core.Clocks()
	return low, high
}

// Append appends a to the log, and performs the disk writes before it returns.
func (c singleServer) Append(_ context.Context, a *core.Append) error {
	c.core.Append(a)
	c.finishWrites()
	return a.Err
}

// finishWrites synchronously performs disk writes until the replication core requests no more.
func (c singleServer) finishWrites() {
	for out := c.core.Ready(); len(out.Writes) > 0; out = c.core.Ready() {
		for _, w := range out.Writes {
			c.core.Written(w, w.Do(c.log))
		}
	}
}

// uploadOnce runs the backup upload, the bucket's maintenance, and tiered storage once each, for a server outside the
// simulated cluster. It returns the error that the server's status would show.
func (b *bucketService) uploadOnce(config upload.Config, log *storage.Log, server upload.Node) error {
	u := upload.New(upload.Options{
		Config: config,
		Log:    log,
		Node:   server,
		Now:    func() time.Duration { return b.now },
		Random: b.random("clones").Uint64,
		Serial: true,
		Logger: slog.New(slog.DiscardHandler),
		Tier:   upload.TierOptions{ExpiredLocally: func(int64) ([]catalog.Start, error) { return nil, nil }},
	})
	ctx := context.Background()
	const flush = true
	u.Ship(ctx, flush)
	u.Maintain(ctx)
	u.Tier(ctx)
	return u.Status().Err
}

// checkClone runs the backup uploader of c, an outdated clone of the server, against the original's bucket. The clone
// must report the conflict, and may write nothing except claims, the small objects with which a writer announces
// itself.
func (b *bucketService) checkClone(c singleServer) {
	before := maps.Clone(b.objects)
	err := b.uploadOnce(b.uploadConfig(b.objects), c.log, c)
	for _, key := range append(before.keys(), b.objects.keys()...) {
		newClaim := before[key] == nil && strings.HasPrefix(key, "writer/")
		if !newClaim && !bytes.Equal(before[key], b.objects[key]) {
			b.failRun("a clone changes %s, although two servers use the prefix", key)
		}
	}
	if !errors.Is(err, claim.ErrConflict) {
		b.failRun("a clone does not report that two servers use the prefix: %v", err)
	}
}

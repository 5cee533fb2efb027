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

func (c singleServer) Term() uint64             { return c.core.BasicStatus().Term }
func (c singleServer) Catalog() *catalog.Reader { return c.core.Catalog() }
func (c singleServer) Partitions() readpath.Reader {
	return readpath.Reader{Log: c.log, Catalog: c.Catalog()}
}
func (c singleServer) ReadIndex(context.Context) (uint64, error)   { return c.log.EndOffset(), nil }
func (singleServer) MayPruneBucket(context.Context) bool           { return true }
func (singleServer) DiskTight() bool                               { return false }
func (singleServer) Damaged(*storage.CorruptionError)              {}
func (singleServer) SawClaim(context.Context, uint64)              {}
func (singleServer) MajoritySawClaim(context.Context, uint64) bool { return true }

func (c singleServer) Clocks(context.Context) (low, high int64) {
	low, high, _ = c.core.Clocks()
	return low, high
}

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

// checkClone runs the backup uploader of c, an outdated clone of the server, against the original's bucket. The clone
// must report the conflict, and may write nothing except claims, the small objects with which a writer announces
// itself.
func (b *bucketService) checkClone(c singleServer) {
	ctx, rng := context.Background(), b.stream("clones")
	u := upload.New(upload.Options{
		Config: upload.Config{Bucket: b.objects, Interval: b.interval, Keep: b.keep, Former: b.former},
		Log:    c.log,
		Node:   c,
		Now:    func() time.Duration { return b.now },
		Random: rng.Uint64,
		Serial: true,
		Logger: slog.New(slog.DiscardHandler),
		Tier:   upload.TierOptions{Leaving: func(int64) ([]catalog.Start, error) { return nil, nil }},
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

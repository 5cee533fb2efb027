package sim

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// This file brings a lost site back after a standby has been promoted. Its nodes run on their old disks, beside the new
// cluster's nodes with the same ids, and each cluster gets the other's messages. The file checks these guarantees of
// docs/internals/standby.md:
//
//   - The old nodes neither join nor change the new cluster. The checks of that cluster would notice.
//   - The old nodes keep their logs, from which an operator may want to export records.
//   - The new cluster changes nothing in the old cluster's part of the bucket, except for the mark.
//   - An old leader finds the mark, and then changes nothing in the bucket.

// oldSite is what remains of a cluster that a promoted standby has replaced.
type oldSite struct {
	*world
	promotion catalog.Promotion
	objects   store // the old cluster's part of the bucket
	servers   []*oldServer
	stopped   bool
}

// oldServer is a node of the old site. It runs without delays and faults. It implements upload.Node.
type oldServer struct {
	singleServer
	site *oldSite
	id   core.NodeID
}

// Term returns the term in which the server leads, or 0.
func (s *oldServer) Term() uint64 {
	if status := s.core.BasicStatus(); status.Role == core.RoleLeader && s.core.Err() == nil {
		return status.Term
	}
	return 0
}

// Append appends a to the old cluster's log, and replicates it before it returns.
func (s *oldServer) Append(_ context.Context, a *core.Append) error {
	s.core.Append(a)
	s.site.settle()
	return a.Err
}

// newOldSite takes the disks of all nodes except the promoted one, and schedules their return.
func (w *world) newOldSite(promotedNode *node, p catalog.Promotion) *oldSite {
	site := &oldSite{world: w, promotion: p}
	delay := w.random("old site").between(0, max(w.opts.Duration-w.now, 0))
	for _, n := range w.nodes {
		if disk := n.disk; n != promotedNode && !n.everCorrupted && n.identity(disk).Member {
			w.after(delay, func() { site.boot(n, disk) })
		}
	}
	w.after(delay, site.tick)
	return site
}

// boot starts a server with the id of n on its old disk.
func (o *oldSite) boot(n *node, disk *vfs.Mem) {
	disk.Inject(nil)
	disk.UnlockAll()
	s := &oldServer{site: o, id: n.id}
	var err error
	if s.log, err = openLog(disk, dir); err == nil {
		s.core, err = n.newBareCore(s.log)
	}
	if err != nil {
		o.failRun("node %d of the old site cannot boot: %v", n.id, err)
	}
	o.servers = append(o.servers, s)
}

// tick advances the timers of the old servers, until the site is stopped.
func (o *oldSite) tick() {
	if o.stopped {
		return
	}
	for _, s := range o.servers {
		s.core.Tick()
	}
	o.settle()
	o.after(tick, o.tick)
}

// receive gives a copy of one of the new cluster's messages to the old server with the recipient's id. o may be nil.
func (o *oldSite) receive(m *core.Message) {
	if o != nil && !o.stopped && m.Cluster == o.promotion.Cluster {
		o.step(m)
	}
}

// step passes a message to the old server with the recipient's id, if there is one.
func (o *oldSite) step(m *core.Message) {
	for _, s := range o.servers {
		if s.id != m.To {
			continue
		}
		if err := s.core.Step(m); err != nil {
			o.failRun("message %+v to node %d of the old site: %v", m, s.id, err)
		}
	}
}

// settle performs the disk writes of the old servers, and delivers their messages, until they have none left.
func (o *oldSite) settle() {
	for busy := true; busy; {
		busy = false
		for _, s := range o.servers {
			out := s.core.Ready()
			busy = busy || len(out.Writes)+len(out.Repairs)+len(out.Messages) > 0
			for _, w := range out.Writes {
				s.core.Written(w, w.Do(s.log))
			}
			for _, r := range out.Repairs {
				r.Do(s.log)
				s.core.Repaired(r)
			}
			for _, m := range out.Messages {
				o.send(s, m)
			}
			if cluster := s.core.Catalog().Cluster(); cluster != o.promotion.Former {
				o.failRun("node %d of the old site has left its cluster for %x", s.id, cluster)
			}
		}
	}
}

// send delivers an old server's message to the old site, and also to the new cluster.
func (o *oldSite) send(from *oldServer, m *core.Message) {
	if m.NeedsLoad() {
		loaded, release, _ := m.Load(from.log)
		if loaded == nil {
			return
		}
		// Encode and decode the message, so that it no longer points into the log's memory.
		m, _ = core.DecodeMessage(bytes.Join(loaded.Encode(0), nil))
		release()
	}
	o.step(m)
	// The old site knows only the address of the promoted node. The other ids belong to new machines.
	if n := o.nodes[m.To-1]; n.core != nil && n.core.Catalog().Cluster() == o.promotion.Cluster {
		o.after(0, func() {
			if n.core != nil && n.core.Catalog().Cluster() == o.promotion.Cluster {
				o.deliver(m)
			}
		})
	}
}

// leader returns the old server that leads, or nil.
func (o *oldSite) leader() *oldServer {
	if i := slices.IndexFunc(o.servers, func(s *oldServer) bool { return s.Term() > 0 }); i >= 0 {
		return o.servers[i]
	}
	return nil
}

// checkOldSiteIsFenced checks that the new cluster and the bucket both tell the old site that it was replaced, and then
// stops that site.
func (w *world) checkOldSiteIsFenced() {
	o := w.oldSite
	if o == nil {
		return
	}
	defer func() { o.stopped = true }()
	for _, n := range w.nodes {
		if p, _ := n.core.Catalog().Lineage().Promotions.Replacing(o.promotion.Former); p != o.promotion {
			w.failRun("node %d would tell the old site %+v instead of %+v", n.id, p, o.promotion)
		}
	}
	leader := o.leader()
	if leader == nil {
		return
	}
	w.stats.ReturnedSites++
	b := w.bucket
	if b == nil || !o.promotion.HadBucket || !b.catalog.Reader().BucketState().Used() {
		return
	}
	whole := maps.Clone(o.objects)
	for key, data := range b.objects {
		whole[folderOf(o.promotion.Cluster)+key] = data
	}
	before := maps.Clone(whole)
	config := upload.Config{Bucket: whole, Interval: b.uploadInterval, BackupRetention: time.Millisecond}
	err := b.uploadOnce(config, leader.log, leader)
	if !maps.EqualFunc(whole, before, bytes.Equal) {
		w.failRun("the old site changes the bucket after the promotion: %v", err)
	}
	if replaced, ok := errors.AsType[*claim.ReplacedError](err); ok && replaced.Promotion == o.promotion {
		w.stats.FencedSites++
	} else if leader.Catalog().FullyLoaded() {
		w.failRun("the old site does not find the mark: %v", err)
	}
}

// folderOf returns the prefix of the keys of a promoted cluster.
func folderOf(cluster uint64) string { return "cluster-" + repository.Cluster(cluster).String() + "/" }

// sharedBucket is the bucket of a promoted cluster's nodes: the old cluster's objects, and own in a folder.
type sharedBucket struct {
	old *oldSite
	own bucket.Bucket
}

// route returns the part of the bucket that has a key, and the key within that part.
func (s sharedBucket) route(key string) (part bucket.Bucket, keyInPart string) {
	if rest, isOwn := strings.CutPrefix(key, folderOf(s.old.promotion.Cluster)); isOwn {
		return s.own, rest
	}
	return s.old.objects, key
}

// Put checks that the new cluster writes only the mark outside its folder.
func (s sharedBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	part, keyInPart := s.route(key)
	if key == keyInPart && key != repository.MarkKey(repository.Cluster(s.old.promotion.Former)) {
		s.old.failRun("the new cluster writes %s, which is outside its folder", key)
	}
	return part.Put(ctx, keyInPart, size, write)
}

// Get reads from either part of the bucket.
func (s sharedBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	part, keyInPart := s.route(key)
	return part.Get(ctx, keyInPart, offset, length)
}

// List lists a directory in either part of the bucket.
func (s sharedBucket) List(ctx context.Context, dir, afterKey string) ([]bucket.Object, error) {
	part, dirInPart := s.route(dir)
	_, afterKeyInPart := s.route(afterKey)
	objects, err := part.List(ctx, dirInPart, afterKeyInPart)
	for i := range objects {
		objects[i].Key = strings.TrimSuffix(dir, dirInPart) + objects[i].Key
	}
	return objects, err
}

// Delete checks that the new cluster deletes nothing outside its folder.
func (s sharedBucket) Delete(ctx context.Context, keys []string) error {
	keysInFolder := make([]string, len(keys))
	for i, key := range keys {
		if _, keysInFolder[i] = s.route(key); keysInFolder[i] == key {
			s.old.failRun("the new cluster deletes %s, which is outside its folder", key)
		}
	}
	return s.own.Delete(ctx, keysInFolder)
}

func (sharedBucket) String() string { return "the shared bucket" }

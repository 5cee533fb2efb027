package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// This file rehearses the start of a member, without writing to its data directory or its bucket. doctor_advice.go
// turns the findings into advice.

// DoctorOptions configure [Diagnose].
type DoctorOptions struct {
	// Member has the options with which the server would start. Its listeners are not used.
	Member MemberOptions
	// Arguments returns the server's arguments for a shell, with further flags, given as pairs of a name and a value.
	Arguments func(flags ...string) string
	// Address is the host:port at which the server would listen, for the commands of zue-client.
	Address string
	// HasPort says that the user has chosen the port. Otherwise a node of a cluster gets the one that it had.
	HasPort bool
	// Quick reads only as much of the log as a start does, and so misses damage in older records.
	Quick bool
}

// examination holds what a rehearsal of the start has found.
type examination struct {
	DoctorOptions
	m        *Member
	contents dirContents

	refusal     error  // from the checks before the log is opened
	openErr     error  // from opening the log and loading its metadata
	bucketErr   error  // why the server would start, but not use its bucket
	damage      error  // the first damage in the log, which a start may not notice
	needsBucket string // why the log cannot do without a bucket, if the options have none
	tornBytes   int64
	cutFiles    []string
	endOffset   uint64
	role        core.Role
	isLibrary   bool
	isPromoting bool
}

// Diagnose reports what state the data directory of a stopped member is in, and what to do next. It runs the checks of
// [StartMember], but changes nothing, and asks no other node. It fails if the options are invalid, if ctx ends, or if
// it has no better advice than the error with which the start would fail.
func Diagnose(ctx context.Context, o DoctorOptions) (*Diagnosis, error) {
	options := o.Member
	options.Storage.ReadOnly = true
	options.Storage.Logger = slog.New(slog.DiscardHandler)
	options.Server.Logger = options.Storage.Logger
	options.Listener, options.External, options.ExternalAdvertise = noListener{}, nil, ""
	m, err := newMember(options)
	if err != nil {
		return nil, err
	}
	e := &examination{DoctorOptions: o, m: m}
	// The shared lock keeps a server from starting meanwhile.
	lock, err := vfs.OS{}.Lock(filepath.Join(options.Dir, "lock"), true)
	switch {
	case errors.Is(err, vfs.ErrLocked):
		e.contents, _ = inspectDir(options.Dir) // only for the address
		return e.running(err), nil
	case err == nil:
		defer lock.Close() // it has no data
	case errors.Is(err, syscall.ENOTDIR):
		return nil, fmt.Errorf("%s is not a directory: name the data directory, or use --config", options.Dir)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	e.refusal = m.check()
	e.contents, _ = inspectDir(options.Dir) // check or openLog reports the error
	// Look at the log even if the flags are wrong, because its damage would be the greater problem.
	hasLog := e.contents.hasEntries || e.contents.stateDamaged
	if hasLog && (e.refusal == nil || errors.As(e.refusal, new(optionsError))) {
		e.openErr = e.open(ctx)
		if !o.Quick && e.openErr == nil {
			e.openErr = e.readAll(ctx)
		}
	}
	if errors.Is(e.openErr, storage.ErrCorrupt) {
		e.damage = e.openErr
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	return e.advise()
}

// open does what [Member.open] does, up to the point at which the node would write or connect to others.
func (e *examination) open(ctx context.Context) error {
	m, o := e.m, &e.m.opts
	log, err := m.openLog()
	if err != nil {
		return err
	}
	defer log.Close() // nothing was written
	e.cutFiles, e.endOffset = cutFiles(log), log.LastPosition().Offset
	if e.isLibrary = rebuild.NeedsConversion(log); e.isLibrary {
		return checkSpaceForConversion(o.Dir, convertedSize(log))
	}
	if saved, _ := core.ReadFormer(log.State().Data); saved.Promoting() { // core.New reports an invalid state
		e.isPromoting = true
		return nil
	}
	node, err := core.New(core.Config{
		Self: o.Self, Nodes: o.initialNodes(), Join: o.Join, Log: log, Rand: newRand(), BootID: o.test.bootID,
		Preferred: o.Conf.Preferred(), MaxPartitions: o.Server.MaxPartitions, Defaults: broker.BuiltinPolicy(),
		ElectionTicks: cluster.ElectionTicks, ReportTicks: 1, TimeoutTicks: 1, // it never ticks
	})
	if errors.Is(err, storage.ErrReadOnly) {
		return nil // the start would correct the state file
	}
	if err != nil {
		return err
	}
	if node.BasicStatus().Term == 0 { // a node that has run without syncs saves its state before it starts Raft
		for _, w := range node.Ready().Writes {
			node.Written(w, nil)
		}
		if errors.Is(node.Err(), core.ErrState) {
			return node.Err()
		}
	}
	e.role = node.BasicStatus().Role
	if o.Backup.Bucket == nil { // a restored directory has no record of its bucket
		e.needsBucket = withoutBucket(node.Catalog(), true)
	}
	if e.refusal == nil && o.Backup.Bucket != nil {
		e.bucketErr = withTimeout(bucketCheckTimeout, func(ctx context.Context) error {
			return e.compareBucket(ctx, log, node.Catalog())
		})
	}
	return ctx.Err()
}

// compareBucket returns the error with which the node would refuse its bucket as the leader.
func (e *examination) compareBucket(ctx context.Context, log *storage.Log, topics *catalog.Reader) error {
	backup := e.m.opts.Backup
	backup.Bucket = readOnlyBucket{backup.Bucket}
	backup.FormerBuckets = nil
	for _, former := range e.m.opts.Backup.FormerBuckets {
		backup.FormerBuckets = append(backup.FormerBuckets, readOnlyBucket{former})
	}
	node := stoppedLeader{topics: topics}
	guard := claim.New(claim.Options{
		Bucket: backup.Bucket, FormerBuckets: backup.FormerBuckets, Node: node,
		SyncLog: log.Sync, Random: newRand().Uint64, Suspend: func(uint64) {},
	})
	// The bucket is rightly ahead of a node that has been down while others led, and of metadata that has not been
	// applied up to the end of the log. Only a recorded conflict counts then.
	isCurrent := e.contents.identity.Alone && topics.FullyLoaded() && topics.AppliedIndex() == log.LastPosition().Index
	if !isCurrent || !topics.BucketState().Used() {
		return guard.Conflict()
	}
	if err := log.Commit(log.LastPosition().Index); err != nil { // as the only voter does; it writes nothing
		return err
	}
	now := func() time.Duration { return 0 }
	uploader := upload.New(upload.Options{Config: backup, Log: log, Node: node, Now: now})
	leader := claim.Leader{Term: node.Term(), Cluster: repository.Cluster(e.contents.identity.Cluster)}
	findings, err := guard.Examine(ctx, leader, uploader.FindBackupEnd)
	if err != nil {
		return err
	}
	err = guard.Admit(ctx, findings, backup.For(topics).FormerBuckets, nil) // nil: the log has used a bucket
	if !errors.Is(err, storage.ErrReadOnly) {
		return err
	}
	// Admit has tried to record a conflict in the log. Overrule shows whether it is the kind that ends in a new prefix.
	err = guard.Overrule(ctx, findings, func(context.Context) error { return nil })
	if errors.Is(err, claim.ErrBucketTakenOver) {
		return err
	}
	return claim.ErrBucketAlsoClaimed
}

// readAll checks every entry of the log.
func (e *examination) readAll(ctx context.Context) error {
	return inspect.Walk(vfs.OS{}, e.m.opts.Dir, inspect.Options{}, func(item inspect.Item) error {
		switch item := item.(type) {
		case *inspect.DamageItem:
			// The server rebuilds indexes and footers by itself.
			if e.damage == nil && item.Index != 0 && strings.HasSuffix(item.Path, ".log") {
				e.damage = item.Corruption()
			}
		case *inspect.GapItem:
			e.damage = cmp.Or(e.damage, error(item.Corruption()))
		case *inspect.SpaceItem:
			e.tornBytes += item.TornBytes
		}
		return ctx.Err()
	})
}

// noListener stands in for the listener. It has no address, so it counts as one that other machines can reach.
type noListener struct{ Listener }

// Addr implements net.Listener.
func (noListener) Addr() net.Addr { return nil }

// unchangedFS is the file system for a rehearsal of [rebuild.Resume], which only moves and removes files.
type unchangedFS struct{ vfs.OS }

func (unchangedFS) MkdirAll(string) error                { return storage.ErrReadOnly }
func (unchangedFS) Rename(_, _ string) error             { return storage.ErrReadOnly }
func (unchangedFS) Remove(string) error                  { return nil }
func (unchangedFS) SyncDir(string) error                 { return nil }
func (unchangedFS) Lock(string, bool) (io.Closer, error) { return io.NopCloser(nil), nil }

// readOnlyBucket refuses all changes.
type readOnlyBucket struct{ bucket.Bucket }

func (readOnlyBucket) Delete(context.Context, []string) error { return storage.ErrReadOnly }
func (readOnlyBucket) Put(context.Context, string, int64, func(io.Writer) error) error {
	return storage.ErrReadOnly
}

// stoppedLeader presents a stopped single server as the leader that it would become. It has only the methods that the
// comparison with the bucket needs.
type stoppedLeader struct {
	upload.Node
	topics *catalog.Reader
}

func (stoppedLeader) Term() uint64                               { return 1 }
func (stoppedLeader) ReadIndex(context.Context) (uint64, error)  { return 0, nil }
func (stoppedLeader) Append(context.Context, *core.Append) error { return storage.ErrReadOnly }
func (n stoppedLeader) Catalog() *catalog.Reader                 { return n.topics }

package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/web"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Browsers and Prometheus connect to the same port as clients. The first bytes of an HTTP request are the length of a
// frame that no client may send. So the session notices it without any cost for others, and passes the connection on.

const (
	// healthTimeout limits a health check. It is shorter than the default timeouts of Kubernetes and of load balancers.
	healthTimeout = 900 * time.Millisecond
	// stuckWrite is how long a write may wait for the disk before the server counts as not alive.
	stuckWrite = 30 * time.Second
	// pageBytes is how much of a partition is read at a time for the page.
	pageBytes = 64 << 10
)

// isHTTP reports whether a session has ended because the client has sent an HTTP request.
func (c *session) isHTTP(err error) bool {
	return errors.As(err, new(*wire.FrameError)) && !c.gotRequest && c.server.web != nil && startsHTTP(c.dec.Unread())
}

// startsHTTP reports whether the first four bytes of a connection start an HTTP request.
func startsHTTP(b []byte) bool {
	switch string(b[:4]) {
	case "GET ", "HEAD", "POST", "PUT ", "PATC", "DELE", "OPTI", "TRAC", "CONN":
		return true
	}
	return false
}

// serveHTTP passes the connection of a session to the HTTP server.
func (c *session) serveHTTP() {
	conn := &httpConn{c.conn, io.MultiReader(bytes.NewReader(c.dec.Unread()), c.conn), c}
	if conn.SetDeadline(time.Time{}) != nil {
		_ = conn.Close()
		return
	}
	c.server.web.Handle(conn)
}

// startWeb starts the HTTP server of an instance.
func (in *instance) startWeb() {
	m := in.member
	if m.opts.NoHTTP {
		return
	}
	in.server.web = web.New(web.Options{
		Status: in.server.status, Catalog: in.node.Catalog(), Health: in.health, Metrics: m.metrics, Pprof: m.opts.Pprof, Logger: m.logger,
		Log: in.log.Metrics, Usage: in.server.usage, Groups: in.server.groupLags, Records: in.server.excerpts, Panicked: in.server.survive,
		OffsetForTime: func(partition uint32, ms int64) (uint64, error) {
			return in.server.offsetForTime(partition, ms, unreserved)
		},
		Login: in.server.httpUser, AskNode: m.keys.askNode, Origin: originOf, Refused: &in.server.limits.busy,
		Hosts: func() []string {
			host, _, _ := net.SplitHostPort(in.cluster.address(in.cluster.self)) // without an address, it is empty
			return append([]string{host}, m.opts.HTTPHosts...)
		},
	})
}

// stopWeb stops the HTTP server of an instance.
func (in *instance) stopWeb() {
	if in.server != nil && in.server.web != nil {
		in.server.web.Close()
	}
}

// usage implements web.Options.Usage.
func (s *service) usage() web.Usage {
	u := web.Usage{
		SentBytes: s.sentBytes.Load(), SentRecords: s.sentRecords.Load(), Backups: s.backups.Load(), BackupLimit: maxBackups,
		AppendBytes: s.limits.appends.taken.Load(), AppendLimit: s.limits.appends.size,
		MemberLimit: s.limits.plan.members, OffsetLimit: s.limits.plan.offsets,
	}
	u.RequestBytes, u.RequestLimit = s.limits.requests.Usage()
	if l := s.groups.current(); l != nil {
		u.MemberBytes, u.OffsetBytes = l.memberMemory.Taken(), l.offsetMemory.Taken()
	}
	return u
}

// excerpts implements web.Options.Records.
func (s *service) excerpts(ctx context.Context, partition uint32, offset uint64, limit int) (found []storage.Record, next uint64, err error) {
	next, err = s.eachRecord(ctx, partition, offset, func(r *storage.Record) bool {
		found = append(found, web.Excerpt(r))
		return len(found) < limit
	})
	return found, next, err
}

// eachRecord calls visit for the records of a partition, from an offset to the present end, until visit returns false. A
// record is valid only during the call. next is the offset after the last one. The caller must bound the number of
// concurrent calls, because each one decompresses batches.
func (s *service) eachRecord(ctx context.Context, partition uint32, offset uint64, visit func(*storage.Record) bool) (next uint64, err error) {
	e, err := s.extent(partition)
	more := true
	for next = offset; err == nil && more && next < e.End; {
		if ctx.Err() != nil {
			return 0, ctx.Err()
		}
		if next >= e.plain {
			next, more, err = s.inBatches(partition, next, e.End, visit)
			continue
		}
		var rec storage.Record
		if rec, _, err = s.log.ReadInto(next, nil); err == nil {
			more = visit(&rec)
		} else if errors.Is(err, storage.ErrNoRecord) {
			err = nil
		}
		next++
	}
	return next, err
}

// inBatches visits the records in the next batches of a partition.
func (s *service) inBatches(partition uint32, offset, end uint64, visit func(*storage.Record) bool) (next uint64, more bool, err error) {
	batches, lease, err := s.log.ReadPartition(nil, partition, offset, end, pageBytes)
	if err != nil || len(batches) == 0 {
		return end, false, err
	}
	defer lease.Release()
	var rec storage.Record
	for i := range batches {
		b := &batches[i]
		records, err := batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
		for ok := err == nil; ok; {
			if ok, err = records.Next(&rec); ok && rec.Offset >= offset && !visit(&rec) {
				return rec.Offset + 1, false, nil
			}
		}
		if err != nil {
			return 0, false, err
		}
		next = b.Offset + uint64(records.Header().LastOffsetDelta) + 1
	}
	return next, true, nil
}

// Alive returns nil, or the reason why only a restart can help the member. The path /livez answers with the same check.
func (m *Member) Alive() error {
	m.mu.Lock()
	in := m.current
	m.mu.Unlock()
	ctx, cancel := context.WithTimeout(in.ctx, healthTimeout)
	defer cancel()
	_, err := in.alive(ctx)
	return err
}

// alive returns the node's status, and an error if only a restart can help.
func (in *instance) alive(ctx context.Context) (core.Status, error) {
	st, err := in.node.Status(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the node has not answered for %v: its disk may be stuck", healthTimeout)
	}
	if waited := time.Duration(st.Writing) * tickOf(in.member.opts.Conf.ElectionTimeout); err == nil && waited > in.server.stuckWrite {
		err = fmt.Errorf("a write has waited for the disk for %v", waited.Round(time.Second))
	}
	// A single server whose disk has failed still answers reads. After a restart, it might not open the log any more.
	if failed := in.log.Metrics().Failed; failed != nil && !in.cluster.alone() {
		err = failed
	}
	return st, err
}

// health checks whether the node works, and whether clients should use it.
func (in *instance) health() (h web.Health) {
	ctx, cancel := context.WithTimeout(in.ctx, healthTimeout)
	defer cancel()
	st, err := in.alive(ctx)
	h.Live = []web.Check{{Name: "log", Err: err}}
	if err == nil && st.Leader == 0 {
		err = errors.New("no leader is known")
	}
	h.Ready = append(h.Ready, web.Check{Name: "leader", Err: err})
	if err == nil {
		_, err = in.node.Barrier(ctx)
		if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, core.ErrNoLeader) {
			err = errors.New("this node lacks records that others have, or cannot reach the leader")
		}
	}
	h.Ready = append(h.Ready, web.Check{Name: "up to date", Err: err})
	return h
}

// countSyncs adds the syncs of a log to the metrics.
func (m *Member) countSyncs(o *storage.Options) {
	synced := o.Events.Synced
	o.Events.Synced = func(e storage.SyncEvent) {
		m.metrics.Synced(e.Duration)
		if synced != nil {
			synced(e)
		}
	}
}

// statusChanged keeps the status, and counts elections and changes of leader.
func (in *instance) statusChanged(old, now core.BasicStatus) {
	in.cluster.role.Store(&now)
	m := in.member
	if now.Role == core.RoleCandidate && old.Term != now.Term {
		m.metrics.Campaigned()
	}
	if now.Leader != 0 && now.Leader != m.lastLeader {
		m.metrics.LeaderChanged()
		m.lastLeader = now.Leader
	}
}

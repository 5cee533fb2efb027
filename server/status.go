package server

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// status returns the current state of the server.
func (s *service) status() wire.Status {
	m := s.log.Metrics()
	st := wire.Status{
		Role: roleAlone, Version: Version, Storage: storage.Version, Protocol: wire.ProtocolVersion,
		Uptime: time.Since(s.started).Seconds(), Sync: s.sync.String(), SyncMeaning: meaning(s.sync),
		FirstOffset: m.FirstOffset, FirstChainOffset: s.log.FirstPlace().Offset, CommittedOffset: m.EndOffset, EndOffset: m.EndOffset, LastIndex: m.LastIndex, DurableIndex: m.DurableIndex,
		Segments: m.Segments, FileBytes: m.FileBytes, MaxConnections: s.opts.MaxConnections,
		Topics: s.topicsStatus(),
		Host:   s.host(),
		Limits: s.limits.status(),
	}
	if err := cmp.Or(m.Failed, s.node.Err()); err != nil && !errors.Is(err, replication.ErrStopped) {
		st.Failed = err.Error()
	}
	st.LiveBytes, st.DeadBytes = s.node.Usage()
	st.FormatLevel, st.MaxFormatLevel = uint8(s.node.Catalog().Level()), uint8(catalog.MaxLevel)
	st.Connections = s.count()
	s.cluster.fill(&st, s.node, s.sync)
	if n := s.badPlaces.Load(); n > 0 && st.Role == roleAlone { // the node forgets damage that it cannot repair
		st.Cluster.Damaged = int(n)
		st.Warnings = append(st.Warnings, "the log is damaged, and a single server cannot repair it: restore a backup, or stop the server and run zue-server salvage")
	}
	st.Security = wire.SecurityStatus{LoginRequired: s.accounts.loginRequired.Load(), Guests: s.guests.len(), FailedLogins: s.guests.failedLogins.Load()}
	s.keys.fill(&st)
	if s.unprotected() {
		st.Warnings = append(st.Warnings, unprotectedWarning)
	}
	return st
}

// meaning explains what an acknowledgement guarantees with a sync policy.
func meaning(p storage.SyncPolicy) string {
	switch {
	case p == storage.SyncAlways():
		return "an acknowledged record is on disk"
	case p == storage.SyncNever():
		return "an acknowledged record survives a crash of the server, but not always a power failure"
	}
	return "an acknowledged record survives a crash of the server; a power failure can lose the records of the last " + strings.TrimPrefix(p.String(), "interval=")
}

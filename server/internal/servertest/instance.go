package servertest

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/testhook"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// TuneBroker adds functions that change the broker's options before the broker starts. They run in the order in which
// they were added.
func TuneBroker(o *server.MemberOptions, tune ...func(*broker.Options)) {
	for _, f := range tune {
		testhook.TuneBroker(o, f)
	}
}

// SetClocks replaces the wall clock and the monotonic clock of a member's node.
func SetClocks(o *server.MemberOptions, now func() (unix, uptime time.Duration)) {
	testhook.SetClocks(o, now)
}

// Instance has the layers of a running member. A member that replaces its log, or is promoted, gets new layers.
type Instance struct {
	testhook.Layers
	Member  *server.Member
	Options *server.MemberOptions // with their defaults; read-only
}

// InstanceOf returns the current layers of a member.
func InstanceOf(m *server.Member) *Instance {
	layers, options := testhook.Inspect(m)
	return &Instance{Layers: layers, Member: m, Options: options.(*server.MemberOptions)}
}

// Append appends a compressed record through the instance's node.
func (s *Instance) Append(t testing.TB, r storage.Record) {
	t.Helper()
	body, err := batch.AppendCompressed(nil, []storage.Record{r}, 1, batch.CodecZstd)
	require.NoError(t, err)
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	require.NoError(t, s.Node.Append(t.Context(), &a))
}

// Reached returns how often the status says that a limit was reached.
func (s *Instance) Reached(name string) uint64 {
	all := s.Member.Status().Limits
	return all[slices.IndexFunc(all, func(l api.LimitStatus) bool { return l.Name == name })].Count
}

// UsersPartition returns the number of the partition that stores the users.
func (s *Instance) UsersPartition() uint32 {
	t, _ := s.Node.Catalog().Lookup(wire.UsersTopic)
	return t.Partitions[0]
}

// DuringStatus makes a broker call do whenever it works out the node's status, for which it looks at the disk's size.
func DuringStatus(o *broker.Options, do func()) {
	diskSpace := o.DiskSpace
	o.DiskSpace = func() (free, size int64) {
		do()
		return diskSpace()
	}
}

package storage

import (
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

func TestRoll(t *testing.T) {
	mem, ex := vfs.NewMem(), executor.NewManual(time.Unix(1, 0))
	l := open(t, "d", Options{FS: mem, Executor: ex})
	add := func() {
		_, err := l.Append(Record{Value: []byte("v")})
		require.NoError(t, err)
		ex.Advance(time.Second)
	}
	full := func(op vfs.Op, _ string) error {
		if op == vfs.OpCreate || op == vfs.OpAllocate {
			return syscall.ENOSPC
		}
		return nil
	}
	add()
	mem.Inject(full)
	_, err := l.Roll()
	require.True(t, IsFull(err))
	add()
	sealed, active := l.Segments()
	require.Empty(t, sealed)
	require.Equal(t, l.LastPosition(), active[0].EndLogPos)
	require.Equal(t, 2*time.Second, active[0].Age)

	mem.Inject(nil)
	last, err := l.Roll()
	require.NoError(t, err)
	require.EqualValues(t, 2, last)
	mem.Inject(full)
	add()
	add()
	mem.Inject(nil)
	sealed, active = l.Segments()
	require.Len(t, sealed, 1)
	require.Len(t, active, 1)
	require.Equal(t, last, sealed[0].EndLogPos.Index)

	snap, err := l.Snapshot(func(saved []byte) ([]byte, error) { return saved, nil })
	require.NoError(t, err)
	defer snap.Release()
	require.False(t, l.HoldsRemoved(snap))
	require.NoError(t, l.Clean(0, last, func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil }))
	require.True(t, l.HoldsRemoved(snap))
}

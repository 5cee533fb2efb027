package main

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"
)

func TestDefaultMemory(t *testing.T) {
	for name, c := range map[string]struct {
		files map[string]string
		mib   int64
	}{
		"no cgroup": {nil, 512},
		"no limit":  {map[string]string{"proc/self/cgroup": "0::/a\n", "sys/fs/cgroup/a/memory.max": "max\n"}, 512},
		"large":     {map[string]string{"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "8589934592\n"}, 512},
		"container": {map[string]string{"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "268435456\n"}, 192},
		"parent": {map[string]string{
			"proc/self/cgroup": "0::/a/b\n", "sys/fs/cgroup/a/b/memory.max": "max\n", "sys/fs/cgroup/a/memory.max": "536870912\n",
		}, 384},
		"version 1": {map[string]string{
			"proc/self/cgroup": "5:cpu:/docker/x\n4:memory:/docker/x\n", "sys/fs/cgroup/memory/memory.limit_in_bytes": "268435456\n",
		}, 192},
	} {
		root := fstest.MapFS{}
		for file, text := range c.files {
			root[file] = &fstest.MapFile{Data: []byte(text)}
		}
		memory, err := planMemory(0, limit.CgroupMemory(root))
		require.NoError(t, err, name)
		require.Equal(t, c.mib<<20, memory, name)
	}
}

func TestMemoryLimitTooLow(t *testing.T) {
	for _, flag := range []int64{0, 64 << 20} {
		_, err := planMemory(flag, minCgroupLimit-1)
		require.Regexp(t, "raise it to at least 128MiB$", err)
	}
	_, err := planMemory(1<<30, 256<<20)
	require.ErrorContains(t, err, "limit is 256MiB")
	require.ErrorContains(t, err, "at least 1GiB, or lower --max-memory")
	memory, err := planMemory(256<<20, 256<<20)
	require.NoError(t, err)
	require.EqualValues(t, 256<<20, memory)
}

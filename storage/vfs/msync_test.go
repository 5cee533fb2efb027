package vfs

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// unalignedFile has mappings that msync refuses, so that a test can see the call.
type unalignedFile struct{ File }

func (f unalignedFile) Map(length int, writable bool) (Mapping, error) {
	m, err := f.File.Map(length, writable)
	return unalignedMapping{m}, err
}

type unalignedMapping struct{ Mapping }

func (m unalignedMapping) Bytes() []byte { return m.Mapping.Bytes()[1:] }

func TestSyncAndCloseWriteMappings(t *testing.T) {
	file, err := OS{}.Create(filepath.Join(t.TempDir(), "f"))
	require.NoError(t, err)
	defer file.Close()
	require.NoError(t, file.Allocate(100))
	for _, c := range []struct {
		file     File
		writable bool
		want     error
	}{{file, true, nil}, {unalignedFile{file}, true, syscall.EINVAL}, {unalignedFile{file}, false, nil}} {
		f := &msyncFile{File: c.file}
		m, err := f.Map(100, c.writable)
		require.NoError(t, err)
		require.ErrorIs(t, f.Sync(), c.want)
		require.ErrorIs(t, m.Close(), c.want)
		require.NoError(t, f.Sync())
	}
}

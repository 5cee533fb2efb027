//go:build cgo

package main

import (
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"github.com/zue-log/zue/storage"
)

// After a C program has freed its memory, Go may allocate the same addresses. The garbage collector fails if a list
// still points there.
func TestKeptListHasNoPointers(t *testing.T) {
	r := records{
		list:    []storage.Record{{Key: []byte("k"), Value: []byte("v")}, {Value: []byte("v")}},
		headers: []storage.RecordHeader{{Key: []byte("n"), Value: []byte("v")}},
	}
	r.list[1].Headers = r.headers
	r.recycle()
	require.Equal(t, make([]storage.Record, 2), r.list)
	require.Equal(t, make([]storage.RecordHeader, 1), r.headers)
}

func TestEmptyViewHasNoPointer(t *testing.T) {
	require.Nil(t, view(nil, 0))
	var b [1]byte
	v := view(unsafe.Pointer(&b), 0)
	require.NotNil(t, v)
	require.Empty(t, v)
	require.NotEqual(t, unsafe.Pointer(&b), unsafe.Pointer(unsafe.SliceData(v)))
}

package repository

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

func TestBundle(t *testing.T) {
	ctx, b := t.Context(), bucket.Dir{Path: t.TempDir()}
	id := batch.BundleID{Topic: 7, Generation: 12, Name: [16]byte{15: 1}}
	require.NoError(t, WriteBundle(ctx, b, id, [][]byte{[]byte("first"), []byte("second")}))
	path := filepath.Join(b.Path, "direct/7/12/00000000000000000000000000000001")
	stored, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, "firstsecond", string(stored[:len(stored)-trailerBytes]))

	stubs := []batch.Stub{
		{Bundle: id, BundleSize: 11, Length: 5, Checksum: batch.Checksum([]byte("first"))},
		{Bundle: id, BundleSize: 11, Position: 5, Length: 6, Checksum: batch.Checksum([]byte("second"))},
	}
	read := func() (bodies []string, err error) {
		err = ReadBatches(ctx, b, stubs, func(body []byte) { bodies = append(bodies, string(body)) })
		return bodies, err
	}
	bodies, err := read()
	require.NoError(t, err)
	require.Equal(t, []string{"first", "second"}, bodies)

	require.NoError(t, os.WriteFile(path, []byte("firstsec"), 0o600))
	bodies, err = read()
	require.ErrorIs(t, err, ErrDamaged)
	require.Equal(t, []string{"first"}, bodies)

	// A copy must keep the intact batch.
	copied := bucket.Dir{Path: t.TempDir()}
	require.NoError(t, Folder{7, 12}.Copy(ctx, b, copied, Transfer{}))
	require.NoError(t, CheckBatch(ctx, copied, stubs[0]))
	require.ErrorIs(t, CheckBatch(ctx, copied, stubs[1]), ErrDamaged)

	folders, err := ListFolders(ctx, b)
	require.NoError(t, err)
	require.Equal(t, []Folder{{7, 12}}, folders)
	require.NoError(t, folders[0].Delete(ctx, b))
	_, err = read()
	require.ErrorIs(t, err, ErrMissing)
}

func TestFloors(t *testing.T) {
	var floors Floors
	require.True(t, floors.Needs(Folder{3, 0}), "a manifest without floors must protect everything")

	require.NoError(t, json.Unmarshal([]byte(`{"topics":{"3":5},"next_partition":10,"new_topics":8}`), &floors))
	for folder, needed := range map[Folder]bool{
		{3, 4}: false, {3, 5}: true,
		{9, 100}: false, // its topic was deleted
		{10, 7}:  false, {10, 8}: true,
	} {
		require.Equal(t, needed, floors.Needs(folder), folder)
	}
}

package offline

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// register adds a primitive Avro type to the subject with the same name, and returns its id.
func register(t *testing.T, c *client.Client, name string) int32 {
	in := api.Registration{Subject: name, SchemaDefinition: api.SchemaDefinition{Text: `"` + name + `"`}}
	result, err := client.Call(t.Context(), c, api.RegisterSchema, in)
	require.NoError(t, err)
	return result.Schema.ID
}

func TestRebuiltClusterKeepsSchemasAndSkipsIDs(t *testing.T) {
	s := startIn(t, t.TempDir(), "")
	withoutSchemas, _ := s.backUp(t.TempDir())
	require.EqualValues(t, 1, register(t, s.Client, "int"))
	withSchema, _ := s.backUp(t.TempDir())
	used := []int32{register(t, s.Client, "long")}
	s.stop()

	for _, backup := range []string{withoutSchemas, withSchema, withSchema} {
		dir := t.TempDir()
		succeeds(t, "restore", backup, dir)
		s = startIn(t, dir, "")
		_, err := client.Call(t.Context(), s.Client, api.GetSchema, api.SchemaID{ID: 1})
		require.Equal(t, backup == withSchema, err == nil, "%v", err)
		id := register(t, s.Client, "string")
		require.Greater(t, id, int32(2_000_000))
		require.NotContains(t, used, id)
		used = append(used, id)
		s.stop()

		s = startIn(t, dir, "")
		require.Equal(t, id+1, register(t, s.Client, "bytes"), "a restart skips nothing")
		again, _ := s.backUp(t.TempDir())
		s.stop()

		dir = t.TempDir()
		succeeds(t, "restore", again, dir)
		s = startIn(t, dir, "")
		require.Greater(t, register(t, s.Client, "null"), id+1_000_000)
		s.stop()
	}
}

func TestSalvageOfSchemas(t *testing.T) {
	intact := t.TempDir()
	s := startIn(t, intact, "")
	for _, name := range []string{"int", "long", "bytes"} {
		register(t, s.Client, name)
	}
	s.stop()
	damaged := func(text string) string {
		dir := copyOf(t, intact)
		damageText(t, dir+"/*.log", text)
		return dir
	}
	for _, lost := range []string{"schema/2", "schema/3"} {
		dir := damaged(lost)
		require.Contains(t, fails(t, "salvage", dir, "--yes"), "--accept-loss schemas")
		succeeds(t, "salvage", dir, "--yes", "--accept-loss=schemas")
		s = startIn(t, dir, "")
		require.EqualValues(t, 1, register(t, s.Client, "int"))
		require.Greater(t, register(t, s.Client, "string"), int32(2_000_000))
	}

	dir := damaged(wire.SchemasTopic)
	for _, lost := range []string{"schema/1", "schema/2", "schema/3"} {
		damageText(t, dir+"/*.log", lost)
	}
	require.Contains(t, succeeds(t, "salvage", dir, "--yes"), "no schema registry was found")

	dir = damaged(wire.SchemasTopic)
	require.Contains(t, fails(t, "salvage", dir, "--yes"), "--schemas-from recovered-1")
	require.Contains(t, fails(t, "salvage", dir, "--yes", "--schemas-from=default"), "not a lost schema registry")
	succeeds(t, "salvage", dir, "--yes", "--schemas-from=recovered-1")
	found, err := client.Call(t.Context(), startIn(t, dir, "").Client, api.GetSchema, api.SchemaID{ID: 2})
	require.NoError(t, err)
	require.Equal(t, `"long"`, found.Text)
}

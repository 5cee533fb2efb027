package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
)

func TestRebuiltClusterKeepsSchemasAndSkipsIDs(t *testing.T) {
	register := func(c *client.Client, name string) int32 {
		in := api.Registration{Subject: name, SchemaDefinition: api.SchemaDefinition{Text: `"` + name + `"`}}
		result, err := client.Call(t.Context(), c, api.RegisterSchema, in)
		require.NoError(t, err)
		return result.Schema.ID
	}
	s := startIn(t, t.TempDir(), "")
	withoutSchemas, _ := s.backUp(t.TempDir())
	require.EqualValues(t, 1, register(s.Client, "int"))
	withSchema, _ := s.backUp(t.TempDir())
	used := []int32{register(s.Client, "long")}
	s.stop()

	for _, backup := range []string{withoutSchemas, withSchema, withSchema} {
		dir := t.TempDir()
		succeeds(t, "restore", backup, dir)
		s = startIn(t, dir, "")
		_, err := client.Call(t.Context(), s.Client, api.GetSchema, api.SchemaID{ID: 1})
		require.Equal(t, backup == withSchema, err == nil, "%v", err)
		id := register(s.Client, "string")
		require.Greater(t, id, int32(2_000_000))
		require.NotContains(t, used, id)
		used = append(used, id)
		s.stop()

		s = startIn(t, dir, "")
		require.Equal(t, id+1, register(s.Client, "bytes"), "a restart skips nothing")
		again, _ := s.backUp(t.TempDir())
		s.stop()

		dir = t.TempDir()
		succeeds(t, "restore", again, dir)
		s = startIn(t, dir, "")
		require.Greater(t, register(s.Client, "null"), id+1_000_000)
		s.stop()
	}
}

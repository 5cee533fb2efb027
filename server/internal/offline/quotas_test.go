package offline

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
)

func TestRestoreKeepsQuotas(t *testing.T) {
	s, backups := startIn(t, t.TempDir(), ""), t.TempDir()
	require.NoError(t, s.AddUser(t.Context(), "root", "a password"))
	setQuota := func(bytes int64) {
		q := api.Quota{QuotaEntity: api.QuotaEntity{Prefix: "def"}, Name: api.StoredBytes, Value: bytes}
		_, err := client.Call(t.Context(), s.Client, api.SetQuotas, api.QuotaChanges{Quotas: []api.Quota{q}})
		require.NoError(t, err)
	}
	setQuota(5000)
	require.True(t, s.accepts("root", "a password"))
	older, _ := s.backUp(backups)
	setQuota(10)
	s.backUp(backups)
	s.stop()

	dir := t.TempDir()
	require.Regexp(t, `(?s)stored_bytes=5000 of prefix "def" was removed.*stored_bytes=10 of prefix "def" was set`,
		succeeds(t, "restore", older, dir))
	_, err := startIn(t, dir, "").Append(t.Context(), nil, nil)
	require.ErrorContains(t, err, "their quota is 10 B")
}

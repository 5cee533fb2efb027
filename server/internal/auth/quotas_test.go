package auth

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

func TestQuotaRecords(t *testing.T) {
	table := changed(t, new(Table), add("root"), add("ann"), add("bob"),
		grant("ann", api.PermissionAlterConfigs, api.ClusterPattern), grant("bob", api.PermissionAlter, api.ClusterPattern))
	entity := api.QuotaEntity{User: "bob", ClientID: "*"}
	m := UserChange{Op: SetQuota, Quota: api.Quota{QuotaEntity: entity, Name: api.ProducerByteRate, Value: 1024}}
	require.ErrorIs(t, tryChange(table, table.claim("bob", 0), m), errcode.ClusterForbidden)
	records, err := table.Change([]UserChange{m}, table.claim("ann", 0), catalog.MaxLevel)
	require.NoError(t, err)
	const key = "quota\tproducer_byte_rate\tbob\t*\t"
	require.Equal(t, batch.Record{Key: []byte(key), Value: []byte("1024")}, records[0])

	limited := changed(t, table, m)
	m.Quota.Value = 0
	require.Equal(t, table.digest, changed(t, limited, m).digest)
	require.Len(t, limited.Quotas().List(), 1, "tables are immutable")
	for _, value := range []string{"", "0", "-1", "01", "x"} {
		_, err := Parse(map[string][]byte{key: []byte(value)})
		require.ErrorIs(t, err, ErrFormat, value)
	}
}

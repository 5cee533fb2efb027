package servertest

import (
	"context"
	"crypto/tls"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/batch"
)

// DirectSettings make a topic a direct topic.
var DirectSettings = client.Settings{"storage": "direct"}

// Connect returns a Go client, and closes it when the test ends.
func Connect(t testing.TB, addr string, o client.Options) *client.Client {
	t.Helper()
	o.DialTimeout = Patience
	c, err := client.Dial(t.Context(), []string{addr}, o)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// WithKey returns the options with which a Go client authenticates by the admin key in a data directory.
func WithKey(t testing.TB, dir string, config *tls.Config) client.Options {
	keys, err := server.ReadSecrets(filepath.Join(dir, server.AdminKeyFile))
	require.NoError(t, err)
	return client.Options{TLS: config, User: api.KeyUser(keys[0]), Password: keys[0]}
}

// WithToken returns the options with which a Go client authenticates by a token of single sign-on.
func WithToken(token string) client.Options {
	return client.Options{Token: func(context.Context) (string, error) { return token, nil }}
}

// RequireCode checks that err is a server's error with this code.
func RequireCode(t testing.TB, want wire.Code, err error) {
	t.Helper()
	var e *wire.Error
	require.ErrorAs(t, err, &e)
	require.Equal(t, want.String(), e.Code.String(), e.Message)
}

// SetQuota sets one quota of an entity.
func SetQuota(t testing.TB, c *client.Client, e api.QuotaEntity, name api.QuotaName, value int64) {
	t.Helper()
	changes := api.QuotaChanges{Quotas: []api.Quota{{QuotaEntity: e, Name: name, Value: value}}}
	_, err := client.Call(t.Context(), c, api.SetQuotas, changes)
	require.NoError(t, err)
}

// BeginImport creates an importing topic with one partition.
func BeginImport(t *testing.T, c *client.Client, name string, settings client.Settings) *client.Partition {
	t.Helper()
	require.NoError(t, c.BeginImport(t.Context(), name, "cluster/"+name, 1, settings))
	topic, err := c.Topic(t.Context(), name)
	require.NoError(t, err)
	return topic.Partitions()[0]
}

// ImportBatch returns a request's batch for an empty partition.
func ImportBatch(p *client.Partition, offset uint64, body []byte) wire.ImportBatch {
	return wire.ImportBatch{Partition: p.Number(), Offset: offset, Checksum: batch.Checksum(body), Body: body}
}

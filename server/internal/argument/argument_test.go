package argument

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

func TestDefaults(t *testing.T) {
	var q api.TopicQuery
	require.NoError(t, SchemaOf(reflect.TypeOf(q)).Decode([]byte(`{"limit":null,"skip":2e1}`), &q))
	require.Equal(t, api.TopicQuery{Listing: api.Listing{Skip: 20, Limit: 100}, Sort: "name"}, q)
}

// A follower encodes an accepted argument again, and the leader must get the same.
func FuzzDecode(f *testing.F) {
	f.Add([]byte(`{"changes":[{"op":"create","name":"a","partitions":2.0,"settings":[{"name":"b","value":""}]}]}`))
	f.Add([]byte(`{"user":"a","permission":"read","on":"*"}`))
	f.Add([]byte(`{"user":"a","expires":"2030-01-01T00:00:00+01:00","hash":"` + strings.Repeat("1f", 32) + `"}`))
	f.Add([]byte(`{"user":"a","credentials":[{"mechanism":1,"iterations":1,"salt":"CQ==","stored_key":"","server_key":""}]}`))
	schemas := map[reflect.Type]*Schema{}
	for _, example := range []any{api.TopicChanges{}, api.PrincipalACLs{}, api.NewToken{}, api.Password{}} {
		schemas[reflect.TypeOf(example)] = SchemaOf(reflect.TypeOf(example))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		for typ, schema := range schemas {
			onFollower, onLeader := reflect.New(typ).Interface(), reflect.New(typ).Interface()
			if err := schema.Decode(text, onFollower); err != nil {
				require.ErrorIs(t, err, errcode.InvalidRequest)
				continue
			}
			forwarded, err := json.Marshal(onFollower)
			require.NoError(t, err)
			require.NoError(t, json.Unmarshal(forwarded, onLeader))
			again, err := json.Marshal(onLeader)
			require.NoError(t, err)
			require.Equal(t, string(forwarded), string(again))
		}
	})
}

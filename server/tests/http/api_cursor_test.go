package http_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// A cursor fails exactly if retention or a trim has removed a record that its reader would still have got. The gaps of
// compaction and of aborted transactions neither hide a loss, nor count as one.
func TestAPICursorKnowsWhatWasRemoved(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes, o.CleanInterval = storage.MinSegmentBytes, 10*time.Millisecond
		servertest.TuneBroker(o, fullPages)
	})
	addr := c.Nodes[0].Address
	create := func(t *testing.T, topic, policy string) (a *servertest.API, path string) {
		a = servertest.NewAPI(t, addr)
		a.Want(http.StatusCreated, "POST /v1/topics",
			fmt.Sprintf(`{"name":%q,"partitions":2,"settings":{"cleanup.policy":%q}}`, topic, policy))
		return a, "/v1/topics/" + topic + "/records?"
	}
	put := func(a *servertest.API, topic string, partition int, keys ...string) {
		var records []string
		for _, key := range keys {
			records = append(records, fmt.Sprintf(`{"partition":%d,"key":%q,"value":%[2]q}`, partition, key))
		}
		a.Want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	}
	trim := func(t *testing.T, topic string, partition int32, before uint64) {
		require.Equal(t, before, servertest.NewPeer(t, addr).Trim(topic, partition, before))
	}
	abort := func(t *testing.T, topic string) { // five records in partition 0
		producer := servertest.KafkaClient(t, addr, kgo.TransactionalID(topic),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
		beginWithRecords(t, producer, topic, 5)
		require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	}
	// cleanUntil fills segments until the cleaner has done something.
	cleanUntil := func(a *servertest.API, what string, done func() bool) {
		c.Eventually(what, func() error {
			a.Put("filler", 0, strings.Repeat("x", 3000))
			if !done() {
				return fmt.Errorf("still waiting for %s", what)
			}
			return nil
		})
	}
	create(t, "filler", "compact")

	t.Run("retention in a compacted topic", func(t *testing.T) {
		a, path := create(t, "expiring", "compact,delete")
		put(a, "expiring", 0, "a")
		put(a, "expiring", 1, "b", "c")
		behind, finished := a.Page(path+"limit=2").Cursor, a.Page(path).Cursor
		a.Want(http.StatusNoContent, "PATCH /v1/topics/expiring", `{"settings":{"retention.ms":"1"}}`)
		cleanUntil(a, "retention", func() bool { return len(a.Page(path).Records) == 0 })
		require.Contains(t, a.Want(http.StatusConflict, "GET "+path+"cursor="+behind, ""), "not read yet")
		a.Want(http.StatusOK, "GET "+path+"cursor="+finished, "")
		beforeLevel4, err := base64.RawURLEncoding.DecodeString(behind)
		require.NoError(t, err)
		clear(beforeLevel4[20:]) // the checksum of no topics
		a.Want(http.StatusConflict, "GET "+path+"cursor="+base64.RawURLEncoding.EncodeToString(beforeLevel4), "")
		a.Want(http.StatusOK, "GET "+path+"cursor="+a.Page(path).StartCursor, "")
	})
	t.Run("gaps of compaction", func(t *testing.T) {
		a, path := create(t, "gaps", "compact,delete")
		put(a, "gaps", 0, "read", "overwritten")
		cursor := a.Page(path + "limit=1").Cursor
		put(a, "gaps", 0, "overwritten")
		put(a, "gaps", 0, "overwritten")
		cleanUntil(a, "compaction", func() bool {
			a.Put("gaps", 1, strings.Repeat("x", 3000))
			return len(a.Page(path+"partition=0").Records) == 2
		})
		trim(t, "gaps", 0, 3)
		require.Equal(t, []string{"overwritten"}, a.Page(path+"limit=1&cursor="+cursor).Values())
		trim(t, "gaps", 0, 4)
		a.Want(http.StatusConflict, "GET "+path+"cursor="+cursor, "")
	})
	t.Run("an abort hides no loss", func(t *testing.T) {
		a, path := create(t, "hidden", "delete")
		put(a, "hidden", 0, "a")
		abort(t, "hidden")
		cursor := a.Page(path).Cursor
		put(a, "hidden", 1, "b", "c", "d")
		cleanUntil(a, "the removal of aborted records", func() bool {
			return c.Nodes[0].Instance().Node.Catalog().Transactions().AbortedRanges() == 0
		})
		trim(t, "hidden", 1, 2)
		a.Want(http.StatusConflict, "GET "+path+"cursor="+cursor, "")
	})
	t.Run("aborted records are no loss", func(t *testing.T) {
		a, path := create(t, "aborted", "delete")
		put(a, "aborted", 0, "a")
		cursor := a.Page(path).Cursor
		abort(t, "aborted")
		put(a, "aborted", 0, "b")
		trim(t, "aborted", 0, 6)
		require.Equal(t, []string{"b"}, a.Page(path+"cursor="+cursor).Values())
	})
	t.Run("records that were gone before the read are no loss", func(t *testing.T) {
		a, path := create(t, "earlier", "delete")
		put(a, "earlier", 0, "a", "b")
		put(a, "earlier", 1, "gone")
		trim(t, "earlier", 1, 1)
		cursor := a.Page(path + "limit=1").Cursor
		require.Equal(t, []string{"b"}, a.Page(path+"cursor="+cursor).Values())
	})
}

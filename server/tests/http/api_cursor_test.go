package server

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/storage"
)

// A cursor fails exactly if retention or a trim has removed a record that its reader would still have got. The gaps of
// compaction and of aborted transactions neither hide a loss, nor count as one.
func TestAPICursorKnowsWhatWasRemoved(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) {
		o.Storage.SegmentBytes, o.CleanInterval, o.test.tune = storage.MinSegmentBytes, 10*time.Millisecond, fullPages
	})
	addr := c.nodes[0].addr
	create := func(t *testing.T, topic, policy string) (a *httpAPI, path string) {
		a = newAPI(t, addr)
		a.want(http.StatusCreated, "POST /v1/topics",
			fmt.Sprintf(`{"name":%q,"partitions":2,"settings":{"cleanup.policy":%q}}`, topic, policy))
		return a, "/v1/topics/" + topic + "/records?"
	}
	put := func(a *httpAPI, topic string, partition int, keys ...string) {
		var records []string
		for _, key := range keys {
			records = append(records, fmt.Sprintf(`{"partition":%d,"key":%q,"value":%[2]q}`, partition, key))
		}
		a.want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[`+strings.Join(records, ",")+`]}`)
	}
	trim := func(t *testing.T, topic string, partition int32, before uint64) {
		require.Equal(t, before, newPeer(t, addr).trim(topic, partition, before))
	}
	abort := func(t *testing.T, topic string) { // five records in partition 0
		producer := kafkaClient(t, addr, kgo.TransactionalID(topic), kgo.RecordPartitioner(kgo.ManualPartitioner()))
		beginWithRecords(t, producer, topic, 5)
		require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	}
	// cleanUntil fills segments until the cleaner has done something.
	cleanUntil := func(a *httpAPI, what string, done func() bool) {
		c.eventually(what, func() error {
			a.put("filler", 0, strings.Repeat("x", 3000))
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
		behind, finished := a.page(path+"limit=2").Cursor, a.page(path).Cursor
		a.want(http.StatusNoContent, "PATCH /v1/topics/expiring", `{"settings":{"retention.ms":"1"}}`)
		cleanUntil(a, "retention", func() bool { return len(a.page(path).Records) == 0 })
		require.Contains(t, a.want(http.StatusConflict, "GET "+path+"cursor="+behind, ""), "not read yet")
		a.want(http.StatusOK, "GET "+path+"cursor="+finished, "")
		beforeLevel4, err := base64.RawURLEncoding.DecodeString(behind)
		require.NoError(t, err)
		clear(beforeLevel4[20:]) // the checksum of no topics
		a.want(http.StatusConflict, "GET "+path+"cursor="+base64.RawURLEncoding.EncodeToString(beforeLevel4), "")
		a.want(http.StatusOK, "GET "+path+"cursor="+a.page(path).StartCursor, "")
	})
	t.Run("gaps of compaction", func(t *testing.T) {
		a, path := create(t, "gaps", "compact,delete")
		put(a, "gaps", 0, "read", "overwritten")
		cursor := a.page(path + "limit=1").Cursor
		put(a, "gaps", 0, "overwritten")
		put(a, "gaps", 0, "overwritten")
		cleanUntil(a, "compaction", func() bool {
			a.put("gaps", 1, strings.Repeat("x", 3000))
			return len(a.page(path+"partition=0").Records) == 2
		})
		trim(t, "gaps", 0, 3)
		require.Equal(t, []string{"overwritten"}, a.page(path+"limit=1&cursor="+cursor).values())
		trim(t, "gaps", 0, 4)
		a.want(http.StatusConflict, "GET "+path+"cursor="+cursor, "")
	})
	t.Run("an abort hides no loss", func(t *testing.T) {
		a, path := create(t, "hidden", "delete")
		put(a, "hidden", 0, "a")
		abort(t, "hidden")
		cursor := a.page(path).Cursor
		put(a, "hidden", 1, "b", "c", "d")
		cleanUntil(a, "the removal of aborted records", func() bool {
			return c.nodes[0].current.node.Catalog().Transactions().AbortedRanges() == 0
		})
		trim(t, "hidden", 1, 2)
		a.want(http.StatusConflict, "GET "+path+"cursor="+cursor, "")
	})
	t.Run("aborted records are no loss", func(t *testing.T) {
		a, path := create(t, "aborted", "delete")
		put(a, "aborted", 0, "a")
		cursor := a.page(path).Cursor
		abort(t, "aborted")
		put(a, "aborted", 0, "b")
		trim(t, "aborted", 0, 6)
		require.Equal(t, []string{"b"}, a.page(path+"cursor="+cursor).values())
	})
	t.Run("records that were gone before the read are no loss", func(t *testing.T) {
		a, path := create(t, "earlier", "delete")
		put(a, "earlier", 0, "a", "b")
		put(a, "earlier", 1, "gone")
		trim(t, "earlier", 1, 1)
		cursor := a.page(path + "limit=1").Cursor
		require.Equal(t, []string{"b"}, a.page(path+"cursor="+cursor).values())
	})
}

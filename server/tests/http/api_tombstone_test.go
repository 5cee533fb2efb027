package http_test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/servertest"
)

// Producers disagree on the partition of a key: librdkafka puts "ann" into partition 3 of 6, and Java into partition 2.
func TestAPITombstoneReachesEachPartitionWithTheKey(t *testing.T) {
	t.Parallel()
	anonymous := servertest.NewAPI(t, servertest.StartSecure(t, 1, false).Led.Address)
	root, writer := anonymous.As("root"), anonymous.As("writer")
	topics := 0
	// deletes sends records to a new topic with the key in partition 3, and returns the partitions of the tombstones.
	deletes := func(a *servertest.API, fields, records string) (partitions []int, response string) {
		topics++
		topic := fmt.Sprint("mine", topics)
		root.Want(http.StatusCreated, "POST /v1/topics",
			fmt.Sprintf(`{"name":%q,"partitions":6,"settings":{"cleanup.policy":"compact"}}`, topic))
		path := "/v1/topics/" + topic + "/records"
		root.Want(http.StatusOK, "POST "+path,
			`{"records":[{"key":"ann","value":"Oslo","partition":3},{"key":"bob","value":"Rome","partition":0}]}`)
		response = a.Want(http.StatusOK, "POST /v1/append",
			fmt.Sprintf(`{"appends":[{"topic":%q,%s"records":[%s]}]}`, topic, fields, records))
		for _, r := range root.Page(path + "?filter=" + url.QueryEscape("value == null")).Records {
			partitions = append(partitions, r.Partition)
		}
		slices.Sort(partitions)
		return partitions, response
	}
	const tombstone = `{"key":"ann","value":null}`
	for _, test := range []struct {
		user            *servertest.API
		fields, records string
		want            []int
	}{
		{root, "", tombstone, []int{2, 3}},
		{root, "", `{"key":"ann","value":"","partition":5},` + tombstone, []int{2, 3, 5}},
		{root, "", `{"key":"ann","value":null,"partition":1}`, []int{1}},
		{root, `"partition":1,"expected_offset":0,`, tombstone, []int{1}},
		{writer, "", tombstone, []int{0, 1, 2, 3, 4, 5}}, // the end offsets would reveal where the key was
	} {
		partitions, _ := deletes(test.user, test.fields, test.records)
		require.Equal(t, test.want, partitions, test.records)
	}
	_, response := deletes(root, "", tombstone+`,{"key":"ann","value":"again","partition":3}`)
	require.JSONEq(t, `{"offsets":[{"topic":"mine6","partition":2,"offset":0},{"topic":"mine6","partition":3,"offset":2}]}`,
		response)

	root.Want(http.StatusCreated, "POST /v1/topics", `{"name":"mine-jobs","partitions":6}`)
	writer.Want(http.StatusOK, "POST /v1/topics/mine-jobs/records", `{"records":[`+tombstone+`]}`)
	require.Len(t, root.Page("/v1/topics/mine-jobs/records").Records, 1, "without compaction, a copy is a duplicate")
}

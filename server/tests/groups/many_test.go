package groups_test

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// manyGroups is a server whose topic "mine" has 4 partitions with one record each.
type manyGroups struct {
	*servertest.API
	count int
}

func startManyGroups(t testing.TB) *manyGroups {
	addr, _, _ := servertest.Start(t, storage.Options{})
	m := &manyGroups{API: servertest.NewAPI(t, addr)}
	m.Want(http.StatusCreated, "POST /v1/topics", `{"name":"mine","partitions":4}`)
	for p := range 4 {
		m.Put("mine", p, "x")
	}
	return m
}

// grow adds groups until there are n. Group i has offsets in 1 + i%4 partitions, and a lag of 1 in each.
func (m *manyGroups) grow(n int) {
	const clients = 64
	var wg sync.WaitGroup
	for first := range clients {
		conn := servertest.Dial(m.T, m.Address)
		wg.Go(func() {
			for i := m.count + first; i < n; i += clients {
				commit := servertest.CommitRange(fmt.Sprintf("g%05d", i), 0, 1+i%4, 0)
				response := servertest.AskKafka[*kmsg.OffsetCommitResponse](m.T, conn, commit)
				assert.Zero(m.T, response.Topics[0].Partitions[0].ErrorCode)
			}
		})
	}
	wg.Wait()
	m.count = n
}

// This test is not parallel, because it counts the allocations of the whole process.
func TestPagesCostTheirRows(t *testing.T) {
	const few, more = 500, 2500
	m := startManyGroups(t)
	paths := []string{"/v1/groups?limit=50", "/v1/groups?limit=50&search=g0&sort=name_length", "/v1/node/status", "/metrics"}
	allocations := func(path string) float64 {
		return testing.AllocsPerRun(3, func() { m.Want(http.StatusOK, "GET "+path, "") })
	}
	m.grow(few)
	before := map[string]float64{}
	for _, path := range paths {
		before[path] = allocations(path)
	}
	m.grow(few + more)
	for _, path := range paths {
		limit := 0.5
		if path == "/metrics" { // more groups have a lag in all 4 partitions, so the response grows too
			limit = 10
		}
		assert.Less(t, (allocations(path)-before[path])/more, limit, "allocations of %s for each further group", path)
	}

	for query, want := range map[string][]string{
		"skip=1000":                       {"g01000", "g01001"},
		"descending=true&skip=1":          {"g02998", "g02997"},
		"sort=lag&descending=true&skip=1": {"g00007", "g00011"},
		"topic=mine&skip=2999":            {"g02999"},
	} {
		list := servertest.GetJSON[api.GroupList](m.API, "/v1/groups?limit=2&"+query)
		require.Equal(t, few+more, list.Count, query)
		var names []string
		for _, g := range list.Groups {
			names = append(names, g.Name)
		}
		require.Equal(t, want, names, query)
	}
}

// If groups with the same oldest record had different ages, their order would change from one page to the next.
func TestPagesByLagTimeHaveEachGroupOnce(t *testing.T) {
	t.Parallel()
	const count, limit = 1000, 250
	m := startManyGroups(t)
	m.grow(count)
	for _, order := range []string{"lag_time", "status"} {
		seen := map[string]bool{}
		for skip := 0; skip < count; skip += limit {
			path := fmt.Sprintf("/v1/groups?sort=%s&skip=%d&limit=%d", order, skip, limit)
			for _, g := range servertest.GetJSON[api.GroupList](m.API, path).Groups {
				seen[g.Name] = true
			}
		}
		require.Equal(t, count, len(seen), order)
	}
}

func BenchmarkManyGroups(b *testing.B) {
	m := startManyGroups(b)
	m.grow(30_000)
	for name, path := range map[string]string{
		"page": "/v1/groups?limit=50", "topic": "/v1/groups?limit=50&topic=default",
		"worst": "/v1/groups?limit=50&sort=status&descending=true", "status": "/v1/node/status", "metrics": "/metrics",
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				m.Want(http.StatusOK, "GET "+path, "")
			}
		})
	}
}

//go:build faults

package replication

import (
	"cmp"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

var transactions = flag.Int("transactions", 2000, "number of ids in TestMillionTransactions")

// Each id aborts one transaction.
func TestMillionTransactions(t *testing.T) {
	t.Parallel()
	const clients = 100
	c := newCluster(t, 1, "")
	n := c.nodes[0]
	var all sync.WaitGroup
	for first := range clients {
		p := c.newTransactor(fmt.Sprint("client ", first), time.Hour)
		all.Go(func() {
			for i := first; i < *transactions; i += clients {
				require.NoError(t, p.start(fmt.Sprint("id ", i), time.Hour))
				p.transact("aborted", false)
				if i%(*transactions/10) == 0 {
					memory, err := n.memory()
					require.NoError(t, err)
					t.Logf("%d ids: %d MiB", i, memory>>20)
					require.Less(t, memory, int64(400<<20))
				}
			}
		})
	}
	all.Wait()
	n.Kill()
	n.Start()
	c.newTransactor("last", time.Hour).transact("committed", true)
	c.requireCommitted("committed")
}

// Each timed commit follows an append to 1,000 partitions, because any request is slower after such an append, or after
// a pause.
func TestCommitOfManyPartitions(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	const rounds = 301
	c := newCluster(t, 1, "")
	narrow, wide := c.newTransactor("narrow", time.Hour), c.newTransactor("wide", time.Hour)
	require.NoError(t, c.dial().CreateTopics(t.Context(), 1000, "t"))
	took := map[*transactor][]time.Duration{}
	commit := func(timed, other *transactor) {
		require.NoError(t, cmp.Or(narrow.send("t", 1, "v"), wide.send("t", 1000, "v")))
		began := time.Now()
		require.NoError(t, timed.end(true))
		took[timed] = append(took[timed], time.Since(began))
		require.NoError(t, other.end(true))
	}
	for range rounds {
		commit(narrow, wide)
		commit(wide, narrow)
	}
	one, many := slices.Sorted(slices.Values(took[narrow]))[rounds/2], slices.Sorted(slices.Values(took[wide]))[rounds/2]
	t.Logf("median of EndTxn: %v with one partition, %v with 1,000", one, many)
	require.LessOrEqual(t, many, 2*one)
}

func TestSlowPatternOfTransactions(t *testing.T) {
	t.Parallel()
	p := newCluster(t, 1, "").newTransactor("p", time.Hour)
	for i := range 200 {
		require.NoError(t, p.start(fmt.Sprint(strings.Repeat("a", 1000), i), time.Hour))
	}
	list := func(pattern string) error {
		r := &kmsg.ListTransactionsRequest{Version: 2, TransactionalIDPattern: &pattern}
		return p.ask(r, func(a kmsg.Response) int16 { return a.(*kmsg.ListTransactionsResponse).ErrorCode })
	}
	require.NoError(t, list("a.*7"))
	require.ErrorIs(t, list("(?:.*a){400}b"), kerr.InvalidRegularExpression)
}

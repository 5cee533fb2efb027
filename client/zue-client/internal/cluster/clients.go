package cluster

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// maxClientsInterval is the longest time for which a node measures the rates of its connections.
const maxClientsInterval = 20 * time.Second

// nodeClient is a connection to one of the nodes.
type nodeClient struct {
	Node uint16 `json:"node"`
	api.Client
}

func (a *app) clientsCommand() *cobra.Command {
	interval := 2 * time.Second
	cmd := &cobra.Command{
		Use:     "clients",
		Short:   "List the connections of all nodes, the busiest first",
		Example: "  zue-client clients --interval 10s",
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			if interval < 0 || interval > maxClientsInterval {
				return program.Usagef("--interval %v: must be between 0s and %v", interval, maxClientsInterval)
			}
			return a.listClients(cmd.Context(), s, interval)
		}),
	}
	cmd.Flags().DurationVar(&interval, "interval", interval,
		"how long to measure the rates; 0s shows the averages since each client has connected")
	return cmd
}

// listClients prints the connections of the nodes that respond. It fails only if none does.
func (a *app) listClients(ctx context.Context, s cli.Server, interval time.Duration) error {
	poll, _, err := a.pollNodes(ctx, s)
	if err != nil {
		return err
	}
	lists, errs := make([]api.ClientList, len(poll.Nodes)), make([]error, len(poll.Nodes))
	var wg sync.WaitGroup
	for i := range poll.Nodes {
		wg.Go(func() { lists[i], errs[i] = a.clientsOf(ctx, &poll.Nodes[i], interval) })
	}
	wg.Wait()
	if !slices.Contains(errs, nil) {
		return errs[0]
	}
	var all []nodeClient
	for i, n := range poll.Nodes {
		if errs[i] != nil {
			a.Warn("the connections of node %d are missing: %v", n.ID, errs[i])
		} else if lists[i].Total > len(lists[i].Clients) {
			a.Warn("node %d has %s, and lists only the busiest", n.ID, units.Count(lists[i].Total, "connection"))
		}
		for _, c := range lists[i].Clients {
			all = append(all, nodeClient{n.ID, c})
		}
	}
	slices.SortStableFunc(all, func(x, y nodeClient) int { return cmp.Compare(y.Rate(), x.Rate()) })
	cell := func(text string) string { return cli.Printable(cmp.Or(text, "-")) }
	var t cli.Table
	t.Add("node\tuser\taddress\tprotocol\tclient id\tsoftware\tin\tout")
	for _, c := range all {
		t.Add("%d\t%s\t%s\t%s\t%s\t%s\t%s/s\t%s/s", c.Node, cell(c.User), cell(c.Address), cell(c.Protocol),
			cell(c.ClientID), cell(c.Software), units.Size(c.InRate), units.Size(c.OutRate))
	}
	return a.PrintList(t.String(), cli.Items(all))
}

func (a *app) clientsOf(ctx context.Context, n *health.Node, interval time.Duration) (api.ClientList, error) {
	if n.Status == nil {
		return api.ClientList{}, cmp.Or(n.Err, errors.New("it has not responded"))
	}
	ctx, cancel := context.WithTimeout(ctx, interval+a.Timeout)
	defer cancel()
	c, err := client.Dial(ctx, []string{n.Dialed}, a.Auth.Options(client.Options{NoRetry: true}))
	if err != nil {
		return api.ClientList{}, err
	}
	defer c.Close()
	return client.Call(ctx, c, api.ListClients, api.ClientQuery{IntervalMillis: int(interval.Milliseconds())})
}

package cluster

import (
	"context"
	"fmt"
	"math"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) clusterCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "cluster",
		Short: "Add and remove nodes, move the leadership, and check a cluster",
		Long:  `cluster changes or checks a cluster. <id> is a node id, as shown by "zue-client status".`,
		Example: `  zue-client cluster can-stop 2
  zue-client cluster transfer 1`,
	})
	cmd.AddCommand(a.addCommand(), a.replaceCommand(), a.removeCommand(), a.transferCommand(), a.raiseLevelCommand(),
		a.canStopCommand(), a.verifyCommand(), a.claimBucketCommand(), a.switchCommand(), a.promoteCommand())
	return cmd
}

// nodeCommand sets up cmd to take a node id of at least minID as its only argument, and to pass it to action. It
// returns cmd.
func (a *app) nodeCommand(
	cmd *cobra.Command, minID uint16, action func(ctx context.Context, s cli.Server, node uint16) error,
) *cobra.Command {
	cmd.Args = cli.WantArgs("id")
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
		node, err := parseNode(args[0], minID)
		if err != nil {
			return err
		}
		return action(cmd.Context(), s, node)
	})
	return cmd
}

// parseNode parses a node id, which must be between minID and maxNode.
func parseNode(text string, minID uint16) (uint16, error) {
	node, err := units.ParseBetween(text, minID, maxNode)
	if err != nil {
		return 0, program.Usagef("node id %q: %w", text, err)
	}
	return node, nil
}

// parseNodes parses several node ids.
func parseNodes(args []string) (nodes []uint16, err error) {
	for _, text := range args {
		node, err := parseNode(text, minNode)
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, node)
	}
	return nodes, nil
}

const (
	// minNode and maxNode are the smallest and the largest valid node id.
	minNode, maxNode = 1, 0xFFFE
	// anyFollower is the node id with which "cluster transfer" lets the leader choose its successor.
	anyFollower = 0
)

func (a *app) transferCommand() *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "transfer <id>",
		Short: "Make a node the leader",
		Long:  "transfer makes node <id> the leader. If <id> is 0, the follower with the longest log becomes the leader.",
		Example: `  zue-client cluster transfer 2
  zue-client cluster transfer 0`,
	}, anyFollower, a.transfer)
}

// transfer starts a transfer of the leadership to a node, and polls until that node is the leader. If node is 0, the
// current leader chooses its successor.
func (a *app) transfer(ctx context.Context, s cli.Server, node uint16) error {
	return a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		to, err := c.Transfer(ctx, node)
		if err != nil {
			return err
		}
		leader := uint16(0)
		for {
			st, err := c.Status(ctx)
			if err == nil && st.Cluster != nil {
				leader = st.Cluster.Leader
			}
			if leader == to {
				break
			}
			if cli.Pause(ctx, cli.ElectionPoll) != nil {
				return fmt.Errorf("timed out after %s waiting for node %d to become leader; according to %s, "+
					"the leader is %s", units.Duration(a.Timeout), to, c.Address(), nodeOrNone(leader))
			}
		}
		return a.Print(fmt.Sprintf("node %d leads\n", to), map[string]any{"leader": to})
	})
}

func (a *app) raiseLevelCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "raise-level <level>",
		Short: "Let the cluster use a newer format; this cannot be undone",
		Long: `raise-level raises the format level of a cluster or a single server, which new features may require. The
format level is comparable to Kafka's metadata.version. All nodes must be running and support the level; check this
with "zue-client status". Afterwards, versions of Zue that do not support the level refuse to start.`,
		Example: "  zue-client cluster raise-level 4",
		Args:    cli.WantArgs("level"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			level, err := units.ParseBetween[uint64](args[0], 1, math.MaxUint8)
			if err != nil {
				return program.Usagef("level %q: %w", args[0], err)
			}
			return a.WithClient(cmd.Context(), s, client.Options{}, func(ctx context.Context, c *client.Client) error {
				if err := c.RaiseLevel(ctx, uint8(level)); err != nil {
					return err
				}
				return a.Print(fmt.Sprintf("the format level is %d\n", level), map[string]uint64{"format_level": level})
			})
		}),
	}
}

func (a *app) claimBucketCommand() *cobra.Command {
	var acceptLoss bool
	cmd := &cobra.Command{
		Use:   "claim-bucket",
		Short: "Resume uploads to a bucket that the leader has refused to use",
		Long: `claim-bucket tells the leader that its --bucket belongs to this cluster, so that uploads resume. Use it
after the old bucket was lost, or after you have stopped a clone of the cluster that wrote to the same prefix.

If the bucket is a network share that is merely not mounted, mount it instead of using this command.`,
		Example: `  zue-client cluster claim-bucket
  zue-client cluster claim-bucket --accept-loss`,
		Args: cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			return a.WithClient(cmd.Context(), s, client.Options{}, func(ctx context.Context, c *client.Client) error {
				if err := c.ClaimBucket(ctx, acceptLoss); err != nil {
					return err
				}
				return a.Print("the bucket belongs to this cluster, and uploads continue\n", map[string]bool{
					"claimed": true,
				})
			})
		}),
	}
	cmd.Flags().BoolVar(&acceptLoss, "accept-loss", false,
		"claim the bucket even if it does not have all tiered records")
	return cmd
}

func nodeOrNone(node uint16) string {
	if node == 0 {
		return "none"
	}
	return fmt.Sprintf("node %d", node)
}

package users

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

var quotaNames = []api.QuotaName{api.ProducerByteRate, api.ConsumerByteRate, api.StoredBytes, api.PartitionCount}

func (a *app) quotaCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "quota",
		Short: "Limit the byte rates of clients, and the size of a team's topics",
		Long: `An entity is user:<name>, client:<id>, both together, or prefix:<beginning of topic names>.
The name or id * sets the default for each user or client id. The quotas are:
  producer_byte_rate  bytes per second that a user or client id may append
  consumer_byte_rate  bytes per second that it may read from each node
  stored_bytes        bytes that the topics with a prefix may keep on a node's disk
  partitions          partitions that these topics may have together`,
		Example: `  zue-client quota set 'user:*' producer_byte_rate=10MiB
  zue-client quota list`,
	})
	cmd.AddCommand(&cobra.Command{
		Use:   "set <entity>... <quota>=<value>...",
		Short: "Set quotas of a user, a client id or a prefix",
		Example: `  zue-client quota set user:shop producer_byte_rate=10MiB consumer_byte_rate=20MiB
  zue-client quota set user:shop client:backfill producer_byte_rate=1MiB
  zue-client quota set prefix:payments. stored_bytes=50GiB partitions=200`,
		Args: cli.AtLeast("entity", "quota"),
		RunE: a.OnServer(a.changeQuotas),
	}, &cobra.Command{
		Use:     "unset <entity>... <quota>...",
		Short:   "Remove quotas of a user, a client id or a prefix",
		Example: "  zue-client quota unset user:shop producer_byte_rate",
		Args:    cli.AtLeast("entity", "quota"),
		RunE:    a.OnServer(a.changeQuotas),
	}, a.withAction(&cobra.Command{
		Use:   "list",
		Short: "List all quotas, and how much each prefix uses",
		Long: `list shows all quotas. Without the describe-configs permission on the cluster, it shows those of
your user, the defaults, and those of the topics that you may describe.`,
		Example: "  zue-client quota list",
	}, func(*cobra.Command, []string) (userAction, error) { return a.listQuotas, nil }))
	return cmd
}

// changeQuotas runs "quota set" and "quota unset".
func (a *app) changeQuotas(cmd *cobra.Command, s cli.Server, args []string) error {
	entity, args := cutEntity(args)
	if entity == (api.QuotaEntity{}) || len(args) == 0 {
		return program.Usagef("name user:<name>, client:<id> or prefix:<prefix> first, and then the quotas")
	}
	var changes api.QuotaChanges
	var understood []string
	for _, arg := range args {
		name, value, hasValue := strings.Cut(arg, "=")
		q := api.Quota{QuotaEntity: entity, Name: api.QuotaName(name)}
		number, err := units.ParseSetting(name, value)
		q.Value, _ = strconv.ParseInt(number, 10, 64) // 0 after an error
		switch {
		case !slices.Contains(quotaNames, q.Name):
			return program.Usagef("%s: the quota must be one of %v", arg, quotaNames)
		case cmd.Name() == "set" && hasValue && err != nil:
			return program.Usagef("%s: %w", arg, err)
		case cmd.Name() == "set" && q.Value <= 0:
			return program.Usagef("%s: needs a positive value, such as =100 or =10MiB", arg)
		case cmd.Name() == "unset" && hasValue:
			return program.Usagef("%s: must be only the name of the quota", arg)
		case hasValue:
			name += "=" + units.Setting(name, number)
		}
		changes.Quotas = append(changes.Quotas, q)
		understood = append(understood, name)
	}
	return a.WithClient(cmd.Context(), s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		if cmd.Name() == "unset" {
			a.warnOfMistakes(ctx, c, changes.Quotas)
		}
		if _, err := client.Call(ctx, c, api.SetQuotas, changes); err != nil {
			return err
		}
		if cmd.Name() == "set" {
			a.warnOfMistakes(ctx, c, changes.Quotas)
		}
		return a.Print(fmt.Sprintf("%s %s for %s\n", cmd.Name(), strings.Join(understood, " "), entity), changes)
	})
}

// warnOfMistakes looks up quotas that were just set, or are about to be removed, and warns of likely typing errors.
func (a *app) warnOfMistakes(ctx context.Context, c *client.Client, changed []api.Quota) {
	list, err := client.Call(ctx, c, api.ListQuotas, api.None{})
	if err != nil {
		return // the change does not depend on the warnings
	}
	for _, q := range changed {
		same := func(u api.QuotaUsage) bool { return u.QuotaEntity == q.QuotaEntity && u.Name == q.Name }
		switch i := slices.IndexFunc(list.Quotas, same); {
		case i < 0:
			a.Warn(`%s has no quota %s: "zue-client quota list" shows all quotas`, q.QuotaEntity, q.Name)
		case q.Value > 0 && list.Quotas[i].Used != nil && *list.Quotas[i].Used > q.Value:
			a.Warn("%s is already over its quota %s=%d, so it cannot grow", q.QuotaEntity, q.Name, q.Value)
		}
	}
}

// cutEntity parses the leading arguments that name an entity, and returns the others.
func cutEntity(args []string) (e api.QuotaEntity, rest []string) {
	fields := map[string]*string{"user": &e.User, "client": &e.ClientID, "prefix": &e.Prefix}
	for ; len(args) > 0; args = args[1:] {
		kind, name, _ := strings.Cut(args[0], ":")
		field := fields[strings.ToLower(kind)]
		if field == nil || *field != "" || name == "" {
			break
		}
		*field = name
	}
	if len(e.Prefix) > 1 {
		e.Prefix = strings.TrimSuffix(e.Prefix, "*") // as a prefix is written in an ACL
	}
	return e, args
}

func (a *app) listQuotas(ctx context.Context, c *client.Client) error {
	query := api.AccessQuery{Permission: api.PermissionDescribeConfigs, Resource: api.ClusterPattern}
	mayListAll, err := c.CanI(ctx, query)
	if err != nil {
		return err
	}
	op := api.ListQuotas
	if !mayListAll.Allowed {
		op = api.ListOwnQuotas
		a.Warn("showing only the quotas that apply to user %q", mayListAll.User)
	}
	list, err := client.Call(ctx, c, op, api.None{})
	if err != nil {
		return err
	}
	var t cli.Table
	t.Add("entity\tquota\tlimit\tused")
	for _, q := range list.Quotas {
		switch {
		case q.Used == nil && q.Name == api.StoredBytes:
			t.Add("%s\t%s\t%s\tunknown", q.QuotaEntity, q.Name, units.Size(q.Value))
		case q.Used == nil && q.Name == api.PartitionCount:
			t.Add("%s\t%s\t%d\tunknown", q.QuotaEntity, q.Name, q.Value)
		case q.Used == nil:
			t.Add("%s\t%s\t%s/s\t-", q.QuotaEntity, q.Name, units.Size(q.Value))
		case q.Name == api.StoredBytes:
			t.Add("%s\t%s\t%s\t%s", q.QuotaEntity, q.Name, units.Size(q.Value), units.Size(*q.Used))
		default:
			t.Add("%s\t%s\t%d\t%d", q.QuotaEntity, q.Name, q.Value, *q.Used)
		}
	}
	return a.PrintList(t.String(), cli.Items(list.Quotas))
}

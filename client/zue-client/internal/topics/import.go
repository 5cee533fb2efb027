package topics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/internal/importer"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
)

// importProgressInterval is the shortest time between two lines about the progress.
const importProgressInterval = 2 * time.Second

// importFlags are the flags that the import commands share.
type importFlags struct {
	source          kafkaSource
	registry        registrySource
	topics, exclude string
	rate            int64
}

func (a *app) importCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "import",
		Short: "Migrate topics from Kafka, keeping their offsets",
		Long: `import copies topics from a Kafka cluster. Each record keeps its partition, offset, timestamp, key, value
and headers, so consumers can continue where they left off. import only reads from Kafka. In Zue, you must be an
administrator. With --from-registry, import also copies a schema registry, with its ids and versions.

You can interrupt each command and run it again. For a step-by-step guide, see docs/guides/migrate-from-kafka.md.`,
		Example: `  zue-client import plan --from kafka1:9092
  zue-client import run --from kafka1:9092 --follow
  zue-client import finish --from kafka1:9092`,
	})
	cmd.AddCommand(a.importPlanCommand(), a.importRunCommand(), a.importFinishCommand(), a.importAbortCommand())
	return cmd
}

func (f *importFlags) addSelection(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.topics, "topics", "", "only the topics whose whole name matches this regular `expression`")
	cmd.Flags().StringVar(&f.exclude, "exclude", "", "skip topics whose whole name matches this regular `expression`")
}

func (f *importFlags) addRate(cmd *cobra.Command) {
	cmd.Flags().Var(program.RateFlag(&f.rate), "rate",
		"maximum bytes per second to read from the source; 0 means no limit")
}

func addSkipGroup(cmd *cobra.Command, groups *[]string) {
	cmd.Flags().StringArrayVar(groups, "skip-group", nil, "do not copy the offsets of this `group`; can be repeated")
}

func (f *importFlags) selection() (s importer.Selection, err error) {
	if s.Topics, err = wholeName("--topics", f.topics); err != nil {
		return s, err
	}
	s.Exclude, err = wholeName("--exclude", f.exclude)
	return s, err
}

// wholeName compiles the value of a flag so that it matches only whole names. For "", it returns nil.
func wholeName(flag, expression string) (*regexp.Regexp, error) {
	if expression == "" {
		return nil, nil
	}
	if _, err := regexp.Compile(expression); err != nil {
		return nil, program.Usagef("%s %q: %v", flag, expression, err)
	}
	return regexp.Compile("^(?:" + expression + ")$")
}

// withImporter adds the common import flags to cmd, and sets its RunE to connect to both Kafka and Zue and run action.
// It returns cmd.
func (a *app) withImporter(
	cmd *cobra.Command, f *importFlags, action func(context.Context, *importer.Importer) error,
) *cobra.Command {
	f.source.flags(cmd.Flags())
	f.registry.flags(cmd.Flags())
	f.addSelection(cmd)
	cmd.Args = cli.WantArgs()
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
		ctx := cmd.Context()
		o, err := a.importOptions(f)
		if err != nil {
			return err
		}
		transport := &http.Transport{Proxy: http.ProxyFromEnvironment, MaxIdleConnsPerHost: importer.Connections}
		defer transport.CloseIdleConnections()
		if err := f.registry.configure(ctx, &o, transport); err != nil {
			return err
		}
		if o.Source, err = f.source.dial(ctx, o.Brokers, a.Timeout); err != nil {
			return err
		}
		defer o.Source.Close()
		closeZue, err := a.dialTarget(ctx, s, &o)
		if err != nil {
			return err
		}
		defer closeZue()
		im := importer.New(o)
		if err := im.CheckClusters(ctx); err != nil {
			return err
		}
		if err := im.CheckRegistry(ctx); err != nil {
			return err
		}
		err = action(ctx, im)
		if errors.As(err, new(*net.OpError)) && !errors.As(err, new(*client.OpError)) {
			return unreachableError(err.Error())
		}
		return err
	})
	return cmd
}

// importOptions returns the options for an importer, without its clients.
func (a *app) importOptions(f *importFlags) (o importer.Options, err error) {
	o = importer.Options{
		BytesPerSecond: int(f.rate),
		Timeout:        a.Timeout,
		Warn:           func(message string) { a.Warn("%s", message) },
	}
	if o.Selection, err = f.selection(); err != nil {
		return o, err
	}
	o.Brokers, err = cli.ParseNodes("--from", f.source.Nodes)
	return o, err
}

// dialTarget connects o.Zue and o.ZueKafka, and returns a function that closes them.
func (a *app) dialTarget(ctx context.Context, s cli.Server, o *importer.Options) (closeZue func(), err error) {
	if o.Zue, err = a.Dial(ctx, s, client.Options{}); err != nil {
		return nil, fmt.Errorf("reach Zue at --nodes: %w", err)
	}
	if o.ZueKafka, err = a.DialKafka(a.Limit(ctx), s); err != nil {
		o.Zue.Close()
		return nil, err
	}
	return func() {
		o.ZueKafka.Close()
		o.Zue.Close()
	}, nil
}

func (a *app) importPlanCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "plan --from <host:port>",
		Short: "Show what an import would copy, and what it would not",
		Long: `plan is a dry run. It shows the topics, groups and ACLs that an import would copy, the size of the topics,
and everything that would not be copied. The exit code is 1 if a topic or a schema cannot be imported.`,
		Example: `  zue-client import plan --from kafka1:9092 --topics 'orders.*'`,
	}
	return a.withImporter(cmd, new(importFlags), func(ctx context.Context, im *importer.Importer) error {
		plan, err := im.Plan(ctx)
		if err != nil {
			return err
		}
		if err := a.Print(planText(plan), plan); err != nil || len(plan.Refused) == 0 {
			return err
		}
		return program.ErrReported
	})
}

func planText(plan *importer.Plan) string {
	size := func(bytes int64) string {
		if bytes < 0 {
			return "unknown"
		}
		return units.Size(bytes)
	}
	var t cli.Table
	var total importer.PlannedTopic
	t.Add("topic\tpartitions\toffsets\tto copy\tsize")
	for _, p := range plan.Topics {
		t.Add("%s\t%d\t%d\t%d\t%s", cli.Printable(p.Name), p.Partitions, p.Offsets, p.Lag, size(p.Bytes))
		total.Partitions += p.Partitions
		total.Bytes += p.Bytes
	}
	text := t.String() + fmt.Sprintf("\nwould copy %s with %s (size: %s), the offsets of %s, and %s\n",
		units.Count(len(plan.Topics), "topic"), units.Count(total.Partitions, "partition"), size(total.Bytes),
		units.Count(len(plan.Groups), "group"), units.Count(plan.ACLs, "ACL"))
	if s := plan.Schemas; s != nil {
		text += fmt.Sprintf("would copy %d of %s in %s\n",
			s.Missing, units.Count(s.Versions, "schema version"), units.Count(s.Subjects, "subject"))
	}
	return text + section("groups", plan.Groups) + section("already imported", plan.Finished) +
		section("would not be copied", plan.Left) + section("would be refused", plan.Refused)
}

// section returns a heading with its lines, or "" without lines.
func section(heading string, lines []string) string {
	if len(lines) == 0 {
		return ""
	}
	var text strings.Builder
	fmt.Fprintf(&text, "\n%s:\n", heading)
	for _, line := range lines {
		fmt.Fprintf(&text, "- %s\n", cli.Printable(line))
	}
	return text.String()
}

func (a *app) importRunCommand() *cobra.Command {
	var f importFlags
	var o importer.RunOptions
	cmd := &cobra.Command{
		Use:   "run --from <host:port>",
		Short: "Copy the topics, while the source stays in use",
		Long: `run creates the topics in Zue and copies their committed records, continuing where any earlier run stopped.
Until you run "import finish", clients can read these topics but cannot append to them. Progress and lag are printed to
standard error.

run also copies the committed offsets of groups every 10 seconds, in case the source is lost before the import is
finished. It does not overwrite offsets that a consumer has committed in Zue.`,
		Example: `  zue-client import run --from kafka1:9092 --follow --rate 50MiB`,
	}
	cmd.Flags().BoolVarP(&o.Follow, "follow", "F", false, "keep copying new records and topics until Ctrl-C")
	addSkipGroup(cmd, &o.SkipGroups)
	f.addRate(cmd)
	return a.withImporter(cmd, &f, func(ctx context.Context, im *importer.Importer) error {
		stop := a.showImportProgress(im)
		err := im.Run(ctx, o)
		stop()
		if o.Follow && errors.Is(err, context.Canceled) {
			err = nil
		}
		return cmp.Or(err, a.Print(progressText(im.Progress())+"\n", im.Progress()))
	})
}

// showImportProgress prints the progress when it has changed, until stop is called.
func (a *app) showImportProgress(im *importer.Importer) (stop func()) {
	shown := importer.Progress{Lag: -1}
	return program.Repeat(importProgressInterval, func() {
		if p := im.Progress(); p != shown {
			shown = p
			a.Warn("%s", progressText(p))
		}
	})
}

func progressText(p importer.Progress) string {
	if p.Compared > 0 {
		return "compared " + units.Count(p.Compared, "record")
	}
	lag := units.Count(p.Lag, "offset")
	switch {
	case p.Lag < 0:
		lag = "unknown"
	case p.Refused > 0:
		lag += fmt.Sprintf(", without %s that cannot be imported", units.Count(p.Refused, "topic"))
	}
	copied := fmt.Sprintf("%s (%s)", units.Count(p.Records, "record"), units.Size(p.Bytes))
	if p.Schemas > 0 {
		copied += " and " + units.Count(p.Schemas, "schema version")
	}
	return fmt.Sprintf("copied %s; the lag is %s", copied, lag)
}

func (a *app) importFinishCommand() *cobra.Command {
	var f importFlags
	o := importer.FinishOptions{Quiet: 3 * time.Second}
	cmd := &cobra.Command{
		Use:   "finish (--from <host:port> | --without-source)",
		Short: "Copy the last records and the group offsets, verify the copy, and allow appends",
		Long: `Run finish after you have stopped the producers. It copies the remaining records, and compares Kafka and
Zue record by record. It then copies the committed offsets and the ACLs, and lets clients append to the topics.

finish refuses to proceed if the source still receives records, has an open transaction, or has an active group that
has not caught up. It also refuses if Zue's retention would remove records that a group has not read, or if sampled
records do not fit the schemas of --from-registry.

Without --topics and --exclude, finish applies to all topics that are being imported. If "import run" was also used
without these flags, finish includes the topics that have been created in the source since.

If the source is lost for good, --without-source opens the topics with the records and offsets that "import run" has
copied, and lists what it could not check. It needs no flags for the source, and copies nothing even if you give them.`,
		Example: `  zue-client import finish --from kafka1:9092
  zue-client import finish --without-source`,
	}
	cmd.Flags().DurationVar(&o.Quiet, "quiet-for", o.Quiet, "require that the source gets no records for this long")
	cmd.Flags().BoolVar(&o.SkipComparison, "skip-comparison", false, "compare only the last record of each partition")
	cmd.Flags().BoolVar(&o.AllowMembers, "allow-members", false,
		"also copy groups that still consume from the source; they can get records twice")
	cmd.Flags().BoolVar(&o.AllowExpired, "allow-expired", false,
		"finish even if retention will then remove records that a group has not read")
	cmd.Flags().BoolVar(&o.AllowMissingACLs, "allow-missing-acls", false,
		"finish even if the source's ACLs cannot be copied, for example because Zue has no users")
	addSkipGroup(cmd, &o.SkipGroups)
	f.addRate(cmd)
	a.withImporter(cmd, &f, func(ctx context.Context, im *importer.Importer) error {
		stop := a.showImportProgress(im)
		done, err := im.Finish(ctx, o)
		stop()
		if err != nil {
			return err
		}
		p := im.Progress()
		text := fmt.Sprintf("copied %s, the offsets of %s, and %s\ncompared %s\nfinished %s: clients can append now\n",
			units.Count(p.Records, "more record"), units.Count(len(done.Groups), "group"),
			units.Count(done.ACLs, "ACL"), units.Count(p.Compared, "record"), units.Count(len(done.Topics), "topic"))
		if len(done.Topics) == 0 {
			text = "the import is already finished\n"
		}
		if p.Schemas > 0 {
			text = "copied " + units.Count(p.Schemas, "more schema version") + "\n" + text
		}
		return a.Print(text+section("topics that were not selected", done.Others), struct {
			*importer.Finished
			importer.Progress
		}{done, p})
	})
	a.addWithoutSource(cmd, &f, &o)
	return cmd
}

func (a *app) importAbortCommand() *cobra.Command {
	var f importFlags
	var yes bool
	cmd := &cobra.Command{
		Use:   "abort",
		Short: "Delete the topics that are being imported",
		Long: `abort deletes the topics that are being imported from Zue, with their records and committed offsets. It
changes neither the source nor the topics whose import is finished. Stop "import run" first, because it would otherwise
start the import again.

If the source is lost, Zue may have the only copy of the records. To keep them, use "import finish --without-source".`,
		Example: `  zue-client import abort --topics orders`,
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			selection, err := f.selection()
			if err != nil {
				return err
			}
			if !yes && !progress.IsTerminal(a.Stdin) {
				return program.Usagef("missing: --yes, because abort can ask only if standard input is a terminal; %s",
					lostSourceAdvice)
			}
			return a.abortImport(cmd.Context(), s, selection, yes)
		}),
	}
	f.addSelection(cmd)
	cli.AddYes(cmd, &yes)
	return cmd
}

// abortImport implements "import abort", which deletes the selected topics whose import is unfinished.
func (a *app) abortImport(ctx context.Context, s cli.Server, selection importer.Selection, yes bool) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	topics, err := importer.ZueTopics(a.Limit(ctx), c)
	if err != nil {
		return err
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(topics)), func(name string) bool {
		return !topics[name].Importing || !selection.Has(name)
	})
	count := units.Count(len(names), "topic")
	if !yes && len(names) > 0 {
		a.Warn("%s", lostSourceAdvice)
	}
	action := fmt.Sprintf("abort the import of %s, and delete the copies", count)
	if err := a.Confirm(ctx, s, yes || len(names) == 0, action); err != nil {
		return err
	}
	// Pass the unique id of each topic's first partition, so that a topic that was re-created during the prompt is
	// spared.
	confirmed := map[string]uint32{}
	for _, name := range names {
		confirmed[name] = topics[name].Partitions[0].Number
	}
	if err := c.AbortImports(a.Limit(ctx), confirmed); err != nil {
		return err
	}
	a.warnOfImportMode(ctx, c)
	return a.Print(fmt.Sprintf("deleted %s\n", count)+section("topics", names), map[string][]string{"topics": names})
}

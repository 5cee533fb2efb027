package topics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/internal/importer"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// lostSourceAdvice is added to the messages that a user sees after the source has died.
const lostSourceAdvice = `if the source is lost for good, "import finish --without-source" keeps what has been copied`

// unreachableError is a network error that may come from the source. It does not wrap that error, because the hints
// for network errors are about the flags for Zue.
type unreachableError string

func (e unreachableError) Error() string { return string(e) }

// sourceMayBeDown reports whether an error can mean that the source, or some of its brokers, are down.
func sourceMayBeDown(err error) bool {
	if errors.As(err, new(*client.OpError)) { // from Zue
		return false
	}
	return errors.As(err, new(unreachableError)) ||
		errors.As(err, new(*net.OpError)) ||
		errors.Is(err, io.EOF) ||
		errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, kerr.LeaderNotAvailable)
}

// addWithoutSource adds --without-source to "import finish", whose flags are stored in f and finish.
func (a *app) addWithoutSource(cmd *cobra.Command, f *importFlags, finish *importer.FinishOptions) {
	var withoutSource bool
	var o importer.WithoutSourceOptions
	cmd.Flags().BoolVar(&withoutSource, "without-source", false,
		"the source is lost: open the topics with what has been copied, and list what could not be checked")
	cmd.Flags().BoolVar(&o.AllowReachable, "allow-reachable", false,
		"with --without-source, finish even if the source still accepts connections")
	cmd.Flags().BoolVar(&o.AllowIncomplete, "allow-incomplete", false,
		"with --without-source, finish even if the import had not caught up, or has not seen the source in the last hour")
	withSource := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if withoutSource {
			o.AllowExpired = finish.AllowExpired
			return a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
				return a.finishWithoutSource(cmd.Context(), s, f, o)
			})(cmd, args)
		}
		if o.AllowReachable || o.AllowIncomplete {
			return program.Usagef("--allow-reachable and --allow-incomplete need --without-source")
		}
		err := withSource(cmd, args)
		if sourceMayBeDown(err) {
			return fmt.Errorf("%w; %s", err, lostSourceAdvice)
		}
		return err
	}
}

// finishWithoutSource implements "import finish --without-source". It also prints the report if it refuses to finish,
// so that the user knows what they would give up.
func (a *app) finishWithoutSource(
	ctx context.Context, s cli.Server, f *importFlags, allowed importer.WithoutSourceOptions,
) error {
	o, err := a.importOptions(f)
	if err != nil {
		return err
	}
	closeZue, err := a.dialTarget(ctx, s, &o)
	if err != nil {
		return err
	}
	defer closeZue()
	report, err := importer.New(o).FinishWithoutSource(ctx, allowed)
	if report == nil {
		return err
	}
	return cmp.Or(err, a.Print(unverifiedText(report), report))
}

func unverifiedText(report *importer.Unverified) string {
	if len(report.Topics) == 0 {
		return "the import is already finished\n"
	}
	when := func(t time.Time) string {
		if t.IsZero() {
			return "unknown"
		}
		return t.UTC().Format(time.RFC3339)
	}
	var t cli.Table
	t.Add("topic\tsource last seen\tlag then\tgroups as of\tend offsets")
	for _, c := range report.Copies {
		lag := fmt.Sprint(c.Lag)
		if c.Lag < 0 {
			lag = "unknown"
		}
		ends := strings.Trim(fmt.Sprint(c.EndOffsets), "[]")
		t.Add("%s\t%s\t%s\t%s\t%s", cli.Printable(c.Topic), when(c.SeenAt), lag, when(c.GroupsAt), ends)
	}
	text := t.String() + section("groups with offsets in Zue", report.Groups) +
		section("not checked", report.NotChecked)
	if report.Finished {
		text += fmt.Sprintf("\nfinished %s without the source: clients can append now\n",
			units.Count(len(report.Topics), "topic"))
	}
	return text
}

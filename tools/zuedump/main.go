// Command zuedump shows the contents of a Zue log, or of one of its files, and explains damage.
//
//	zuedump <data_dir>                  prints a line for each entry
//	zuedump --records <data_dir>        also prints the records
//	zuedump --check <file>.log          prints a summary and all damage
//
// It changes no files and takes no lock, so a server may have the log open. Results go to standard output, errors to
// standard error. The exit status is 0 if the log is not damaged, 1 if it is damaged or a failure occurred, and 2 for
// wrong usage.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

func main() {
	// By default, SIGPIPE would end "zuedump | head" with an error status.
	signal.Ignore(syscall.SIGPIPE)
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdout, os.Stderr))
}

// run runs the command with args, which do not include its name, and returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	cmd, err := program.Execute(ctx, command(), args, stdout, stderr)
	return program.Report(cmd, err, "\n"+cmd.UsageString())
}

// config has the values of the command line.
type config struct {
	path     string
	records  bool   // print the records, with long keys and values truncated
	full     bool   // print the records in full
	check    bool   // check all records, and print a summary and all damage
	json     bool   // print one JSON object per line
	index    bool   // print the index files instead of the entries
	state    bool   // print the state file instead of the entries
	from, to uint64 // the first and the last offset to print
}

// entries reports whether zuedump lists the log's entries, which it does unless a flag selects another output.
func (c *config) entries() bool { return !c.check && !c.index && !c.state }

// inRange reports whether offset lies between --from and --to, inclusive.
func (c *config) inRange(offset uint64) bool { return c.from <= offset && offset <= c.to }

const longHelp = `zuedump shows the contents of a Zue log: of a data directory, or of a single .log file.
It prints a line for each entry, and explains damage. It changes no files and takes no lock, so a server may
have the log open.

All offsets are global: they number the records of all topics together, in the order of the log. If an entry has
batches of several partitions, a line for each batch also shows the partition's number and the offsets there.

The exit status is 0 if the log is not damaged, 1 if it is damaged or a failure occurred, and 2 for wrong usage.
Writes that a crash interrupted are not damage.`

func command() *cobra.Command {
	c := config{to: math.MaxUint64}
	cmd := &cobra.Command{
		Use:   "zuedump [flags] <data_dir | file.log>",
		Short: "Show the contents of a Zue log, and explain damage",
		Long:  longHelp,
		Example: `  zuedump ./data                              # one line for each entry
  zuedump --check ./data                      # a summary and all damage`,
		Version: storage.Version,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 || args[0] == "" {
				return program.Usagef("got %s, want the path of a data directory or of a .log file",
					units.Count(len(args), "argument"))
			}
			c.path = program.FromCaller(args[0])
			return c.validate()
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			return dump(cmd.Context(), c, cmd.OutOrStdout())
		},
	}
	cmd.SetVersionTemplate("{{.Name}} {{.Version}}\n")
	cmd.SetFlagErrorFunc(program.FlagUsageError)
	flags := cmd.Flags()
	flags.BoolVar(&c.records, "records", false, "print the records, with long keys and values truncated")
	flags.BoolVar(&c.full, "full", false, "print the records with complete keys and values")
	flags.BoolVar(&c.check, "check", false, "print a summary and all damage, and check all records, too")
	flags.BoolVar(&c.json, "json", false, "print one JSON object per line")
	flags.BoolVar(&c.index, "index", false, "print the contents of the index files instead of the entries")
	flags.BoolVar(&c.state, "state", false, "print the state file instead of the entries")
	flags.Uint64Var(&c.from, "from", 0, "print entries and records from this global `offset` on")
	flags.Uint64Var(&c.to, "to", math.MaxUint64, "print entries and records up to this global `offset`")
	flags.Lookup("to").DefValue = "0" // so that --help prints no default
	return cmd
}

// validate rejects flags that contradict each other. It also makes --full imply --records.
func (c *config) validate() error {
	c.records = c.records || c.full
	var errs []error
	if c.from > c.to {
		errs = append(errs, fmt.Errorf("--from %d: must not be greater than --to %d", c.from, c.to))
	}
	if c.records && !c.entries() {
		errs = append(errs, errors.New("--records and --full cannot be combined with --check, --index or --state"))
	}
	if c.check && (c.index || c.state) {
		errs = append(errs, errors.New("--check cannot be combined with --index or --state"))
	}
	if err := errors.Join(errs...); err != nil {
		return program.Usagef("%w", err)
	}
	return nil
}

// dump walks through the log and prints the items that it finds.
func dump(ctx context.Context, c config, stdout io.Writer) error {
	st, err := os.Stat(c.path)
	if err != nil {
		return err
	}
	if c.state && !st.IsDir() {
		return program.Usagef("--state needs a data directory; %s is a file", c.path)
	}
	d := &dumper{ctx: ctx, config: c, out: bufio.NewWriterSize(stdout, 64<<10), singleFile: !st.IsDir()}
	options := inspect.Options{Batches: c.check}
	if st.IsDir() {
		err = inspect.Walk(vfs.OS{}, c.path, options, d.visit)
	} else {
		err = inspect.WalkSegment(vfs.OS{}, c.path, options, d.visit)
	}
	if err == nil {
		err = d.finish()
	} else {
		// Print what was found before the failure.
		err = errors.Join(err, d.out.Flush())
	}
	switch {
	case errors.Is(err, syscall.EPIPE):
		err = nil // as after "| head"
	case errors.Is(err, context.Canceled):
		return errors.New("interrupted")
	}
	if n := len(d.report.Damage); err == nil && n > 0 {
		return fmt.Errorf("%s: the log is damaged (ranges: %d)", c.path, n)
	}
	return err
}

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/storage/bucket"
)

// fullBucketCheck sizes the tests of the check-bucket command. It lists more than the 1,000 keys that fit on one page
// of an S3 listing, and uploads an object that exceeds the default body size limits of proxies.
var fullBucketCheck = location.CheckOptions{LargeBytes: 16 << 20, ListedObjects: 1010}

func checkBucketCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "check-bucket <location>",
		Short: "Check that a bucket supports each operation that Zue needs",
		Long: `check-bucket writes, reads, lists and deletes about 1,000 test objects below <location>/check, and
prints which operations fail. It touches no other objects, so you can run it on a prefix that a cluster uses.
It finds the endpoint and the credentials in the same way as the server: see docs/guides/providers.md.
The exit code is 1 if a check fails.`,
		Example: `  zue-server check-bucket s3://backups/zue
  zue-server check-bucket azblob://backups/zue
  zue-server check-bucket file:///mnt/backups`,
		Args: func(_ *cobra.Command, args []string) error { return program.CheckArgs(args, "location") },
		RunE: func(cmd *cobra.Command, args []string) error {
			if !location.IsURL(args[0]) {
				return program.ValueError{Err: fmt.Errorf("<location>: %w", location.ErrSyntax)}
			}
			ctx := location.WithPatience(cmd.Context(), program.Notifier(cmd))
			b, err := location.Open(ctx, args[0], location.PrivateFiles)
			if err != nil {
				return program.ValueError{Err: fmt.Errorf("<location>: %w", err)}
			}
			if dir, isDir := b.(bucket.Dir); isDir {
				if _, err := os.Stat(dir.Path); errors.Is(err, fs.ErrNotExist) {
					fmt.Fprintf(cmd.OutOrStdout(), "Warning: %s does not exist, so the check creates it. "+
						"If it belongs on a share, is that mounted?\n", dir.Path)
				}
			}
			return printBucketCheck(cmd.Context(), cmd.OutOrStdout(), b, fullBucketCheck)
		},
	}
}

// printBucketCheck checks a bucket, and prints a line for each operation as soon as it is done.
func printBucketCheck(ctx context.Context, out io.Writer, b bucket.Bucket, o location.CheckOptions) error {
	var tried, failed int
	location.Check(ctx, b, o, func(r location.CheckResult) {
		tried++
		if r.Err != nil {
			failed++
			fmt.Fprintf(out, "FAILED  %s: %v\n", r.Operation, r.Err)
			return
		}
		fmt.Fprintf(out, "ok      %s (%v)\n", r.Operation, r.Duration.Round(time.Millisecond))
	})
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if failed > 0 {
		return fmt.Errorf("%s failed %d of %d checks: docs/guides/providers.md describes the settings and permissions",
			b, failed, tried)
	}
	fmt.Fprintf(out, "%s passed all %d checks.\n", b, tried)
	// A bucket that works is of no use to the nodes of a replaced cluster. An error does not concern the checks.
	if succession, _ := location.FindSuccession(ctx, b); succession != nil {
		fmt.Fprintf(out, "Note: %s. The new cluster keeps this --bucket, but the old one can no longer use it.\n",
			succession)
	}
	return nil
}

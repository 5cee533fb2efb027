package offline

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/storage"
)

func dismissCutCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "dismiss-cut <file>",
		Short: "Delete the bytes that were cut from the log after a crash",
		Long: `If the end of the log is incomplete or damaged after a crash, the server cuts it off, and saves the
bytes in a file in the data directory. "zue-client doctor" warns about the file, because its records may have been
acknowledged.

dismiss-cut deletes that file, which ends the warning. The server can keep running.`,
		Args: func(_ *cobra.Command, args []string) error { return program.CheckArgs(args, "file") },
		RunE: func(cmd *cobra.Command, args []string) error {
			path := args[0]
			if !storage.IsCutFile(filepath.Base(path)) {
				return program.Usagef(`%s: must be a file cut-<offset>-<hash>.saved, as "zue-client doctor" names it`,
					path)
			}
			if err := os.Remove(program.FromCaller(path)); err != nil {
				return err
			}
			_, err := fmt.Fprintln(cmd.OutOrStdout(), "deleted", path)
			return err
		},
	}
}

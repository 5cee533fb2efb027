// Package offline has the commands of zue-server that work on a data directory or a backup, without a server. They
// check it (verify), build a new log from it (restore, recover and salvage), list what a promoted standby is missing
// (leftovers), or settle something that the server leaves to the operator (rejoin, stay-separate and dismiss-cut).
//
// Package replication/rebuild reads and writes the logs. This package adds what only the server knows, such as users,
// schemas and the audit log, and it explains each loss to the operator before it changes anything.
package offline

import "github.com/spf13/cobra"

// Commands returns the subcommands for the root command of zue-server.
func Commands() []*cobra.Command {
	return []*cobra.Command{
		dismissCutCommand(),
		leftoversCommand(),
		recoverCommand(),
		rejoinCommand(),
		restoreCommand(),
		salvageCommand(),
		staySeparateCommand(),
		verifyCommand(),
	}
}

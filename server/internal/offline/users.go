package offline

import (
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/storage/repository"
)

// The values of restore's --users flag: keep the newest users in the backup, or those as of the restored point.
const (
	newestUsers   = "newest"
	restoredUsers = "restored"
)

// noUsersAdvice is printed if a rebuilt log requires authentication but has no users.
const noUsersAdvice = "The new cluster has no users, but clients must still authenticate. Add the first user with: " +
	"zue-client user add <name> --key-file <data_dir>/" + server.AdminKeyFile

// usersReport says which users a restored cluster has.
type usersReport struct {
	Kept    string   `json:"kept"`              // the value of --users
	Changes []string `json:"changes,omitempty"` // from the restored point to the newest users
}

// requireAuthentication makes the cluster that is built from src refuse unauthenticated clients, even if it has no
// users.
func requireAuthentication(src *rebuild.Source) {
	src.ExtraRecords = &rebuild.ExtraRecords{
		FlagFile: server.AuthRequiredFile, // tells this node
		Topic:    auth.TopicCreation(),    // is part of the log, so it also tells new nodes and backups
	}
}

// authenticationRequired reports whether the cluster that is built from src will refuse unauthenticated clients. Only
// requireAuthentication sets ExtraRecords.
func authenticationRequired(src *rebuild.Source) bool { return src.ExtraRecords != nil }

// usersAreIntact reports whether the contents of the internal users topic match their digest.
func usersAreIntact(state rebuild.State) bool {
	table, err := auth.Parse(state.Values)
	return err == nil && table.Intact()
}

// restoreUsers gives the new cluster the users that --users selects, and prints how the users have changed since the
// restored point. contents is the listing of the backup repository, or nil for a tar archive or a data directory.
func (r *rebuilder) restoreUsers(ctx context.Context, src *rebuild.Source, contents *repository.Contents) error {
	restored, err := src.State(ctx, wire.UsersTopic)
	if err != nil {
		return err
	}
	newest, err := src.NewestState(ctx, wire.UsersTopic, restored, contents, usersAreIntact)
	if err != nil {
		return err
	}
	before, err := auth.Parse(restored.Values)
	if err != nil {
		return err
	}
	after, laterAreUnreadable := parseNewestUsers(newest)
	switch {
	case laterAreUnreadable != nil && r.users == newestUsers:
		return fmt.Errorf("after the restored point, the backup has %w, or add --users %s, "+
			"which undoes all later changes of users", laterAreUnreadable, restoredUsers)
	case laterAreUnreadable != nil:
		r.warn("this version cannot read the changes of users after the restored point, so it cannot list them: " +
			"whatever they revoked is valid again")
		after = before
	case r.users == newestUsers:
		src.Level = max(src.Level, newest.Level) // so that an older version does not misread these users
	}
	if newest.MayBeOutdated {
		r.warn("a part of the backup after the restored point is missing or damaged, " +
			"and may have had later changes of users")
	}
	if !newest.Exists && !authenticationRequired(src) {
		return nil
	}
	requireAuthentication(src)
	kept, keptTable := restored, before
	if r.users == newestUsers {
		kept, keptTable = newest, after
	}
	if !keptTable.Intact() && !slices.Contains(r.acceptLoss, lossOfUsers) {
		return fmt.Errorf("the backup is missing some changes to the %s users, such as a deletion or an ACL that denies: "+
			"try another backup or another value of --users, or add --accept-loss %s and check all users afterwards",
			r.users, lossOfUsers)
	}
	if !keptTable.Intact() {
		r.warn("some changes to users are lost: check them with zue-client user list and zue-client role list")
	}
	r.result.Users = &usersReport{Kept: r.users, Changes: after.ChangesSince(before)}
	if laterAreUnreadable == nil {
		r.printUserChanges(r.result.Users.Changes)
	}
	r.auditRebuild(src, "cluster restored")
	if len(keptTable.List()) == 0 {
		fmt.Fprintln(r.out, noUsersAdvice)
	}
	src.ExtraRecords.Records, err = auth.Replace(restored.Values, kept.Values)
	return err
}

// parseNewestUsers parses the users from after the restored point. It fails if a newer version has written them,
// because this version could miss a restriction of a user. The format level is not enough to tell, because the entry
// that raised it may be in a damaged or missing part of the backup.
func parseNewestUsers(newest rebuild.State) (*auth.Table, error) {
	if err := newest.Level.Check(catalog.MaxLevel); err != nil {
		return nil, err
	}
	table, err := auth.Parse(newest.Values)
	if err != nil {
		return nil, fmt.Errorf("users that this program cannot read (%w): %w", err, catalog.ErrNewerFormat)
	}
	return table, nil
}

// printUserChanges prints the changes that were made to users after the restored point, and whether the new cluster
// keeps them.
func (r *rebuilder) printUserChanges(changes []string) {
	switch {
	case len(changes) == 0:
		fmt.Fprintln(r.out, "The backup has no changes of users after the restored point.")
	case r.users == newestUsers:
		fmt.Fprintln(r.out, "The new cluster has the newest users of the backup. "+
			"It keeps these changes from after the restored point (--users restored undoes them):")
	default:
		fmt.Fprintln(r.out, "The new cluster has the users of the restored point. These later changes are undone, "+
			"so what they revoked is valid again:")
	}
	for _, change := range changes {
		fmt.Fprintf(r.out, "- %s\n", change)
	}
}

// salvageUsers reports whether damage to the log may have destroyed changes to users. If so, it prints which
// users remain. If the old cluster had users, it also makes the new one require authentication.
func (r *rebuilder) salvageUsers(ctx context.Context, src *rebuild.Source) (lost bool, err error) {
	state, err := src.State(ctx, wire.UsersTopic)
	if err != nil {
		return false, err
	}
	// If the internal topic that stores the users is not found, the damage may have destroyed only its name.
	if state.Exists {
		requireAuthentication(src)
	} else if err := r.findUnnamedUsers(ctx, src); err != nil {
		return false, err
	}
	topicLost := !state.Exists && authenticationRequired(src) && len(src.Damage) > 0
	table, err := auth.Parse(state.Values)
	if err != nil {
		return false, err
	}
	if state.Exists {
		// Servers use only a table that matches its digest, so the remaining records may need a new one.
		src.ExtraRecords.Records, err = auth.Replace(state.Values, auth.DenyTopics(state.Values, src.PlaceholderTopics))
		if len(src.PlaceholderTopics) > 0 {
			fmt.Fprintln(r.out, "\nThe ACLs of the renamed topics no longer match, so only administrators may use "+
				"these topics. To open one, run: zue-client revoke '*' admin <topic> --deny")
		}
	}
	if err != nil || table.Intact() && !state.MayBeOutdated && !topicLost {
		return false, err
	}
	remaining := table.Summary()
	if len(remaining) == 0 {
		fmt.Fprintln(r.out, "\nAll users are lost. "+noUsersAdvice)
		return true, err
	}
	fmt.Fprintln(r.out, "\nChanges of users may be lost, so deleted users, old passwords and revoked tokens or "+
		"permissions may be valid again, and ACLs that deny may be missing. The new cluster has:")
	for _, line := range remaining {
		fmt.Fprintf(r.out, "- %s\n", line)
	}
	return true, err
}

// findUnnamedUsers checks whether one of the topics whose names were lost to damage looks like the internal users
// topic. If so, it warns, and makes the new cluster require authentication. It does not reinstate those users, because
// any client could have appended such a record to a topic of its own.
func (r *rebuilder) findUnnamedUsers(ctx context.Context, src *rebuild.Source) error {
	topics, err := src.TopicsEndingWith(ctx, src.PlaceholderTopics, auth.IsHeader)
	for _, topic := range topics {
		requireAuthentication(src)
		r.warn(fmt.Sprintf(
			"topic %s has the hashes of the former users' passwords and tokens: delete it before you add users", topic))
	}
	return err
}

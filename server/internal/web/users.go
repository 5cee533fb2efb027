package web

import "time"

type userList struct {
	Users []user `json:"users"`
}

type user struct {
	Name   string  `json:"name"`
	Grants []grant `json:"grants"`
	Tokens []token `json:"tokens"`
}

type grant struct {
	Right string `json:"right"`
	On    string `json:"on" doc:"A topic, or a prefix and *. It begins with group:, transaction: or cluster: for these."`
	ACL   bool   `json:"acl" doc:"Kafka's tools have made it."`
}

type token struct {
	ID      string     `json:"id"`
	Label   string     `json:"label"`
	Created time.Time  `json:"created"`
	Expires *time.Time `json:"expires" doc:"null: never."`
}

func listUsers(x *session, in *Consistency) (list userList, err error) {
	if err := x.catchUp(*in); err != nil {
		return list, err
	}
	all, err := x.caller.Users()
	if err != nil {
		return list, err
	}
	rows := len(all)
	for _, u := range all {
		rows += len(u.Grants) + len(u.Tokens)
	}
	if err := x.Meter.Take(rows * answeredMemory); err != nil {
		return list, err
	}
	list.Users = []user{}
	for _, u := range all {
		shown := user{u.Name, []grant{}, []token{}}
		for _, g := range u.Grants {
			shown.Grants = append(shown.Grants, grant{g.Right.String(), g.Pattern, g.ACL})
		}
		for _, t := range u.Tokens {
			var expires *time.Time
			if t.Expires != 0 {
				expires = new(timeOf(t.Expires))
			}
			shown.Tokens = append(shown.Tokens, token{t.ID, t.Label, timeOf(t.Created), expires})
		}
		list.Users = append(list.Users, shown)
	}
	return list, nil
}

// timeOf returns the time for Unix milliseconds, but at most the last one that RFC 3339 has.
func timeOf(ms int64) time.Time {
	last := time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
	return time.UnixMilli(min(ms, last.UnixMilli())).UTC()
}

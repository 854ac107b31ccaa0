// The loads of authentication. They need -tls-dir.

package main

import (
	"errors"
	"fmt"
	"log"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// All users have this password.
	password = "password"

	permissionsOfRole = 5
	// The user "one" gets the first role, and the user "many" this many of the first roles.
	rolesOfMany = 50
)

func roleName(number int) string {
	return fmt.Sprint("role-", number)
}

// enableAuthentication adds the users that log in: "root", "one" and "many".
func (s keySpace) enableAuthentication() load {
	return once(1, func() {
		for _, name := range []string{"root", "one", "many"} {
			must(s.client.UserAdd(unlimited, name, password))
		}
		must(s.client.UserGrantRole(unlimited, "root", "root"))
		must(s.client.AuthEnable(unlimited))
	})
}

// addRoles adds -count roles from the number -first on, each with a user. The role N may use the
// prefixes roles/N/0/, roles/N/1/ and so on. An operation is one change of a user or a role.
func (s keySpace) addRoles() load {
	additions := onceEach(*count, func(offset int) { s.addRole(*first + offset) })
	additions.operationsEach *= permissionsOfRole + 3

	if *first == 0 {
		additions.cleanUp = func() { must(s.client.UserGrantRole(unlimited, "one", roleName(0))) }
	}
	return additions
}

func (s keySpace) addRole(number int) {
	const readWrite = clientv3.PermissionType(clientv3.PermReadWrite)

	role := roleName(number)
	must(s.client.RoleAdd(unlimited, role))
	for permission := range permissionsOfRole {
		start := fmt.Sprintf("roles/%d/%d/", number, permission)
		must(s.client.RoleGrantPermission(unlimited, role, start, clientv3.GetPrefixRangeEnd(start), readWrite))
	}

	holder := fmt.Sprint("user-", number)
	must(s.client.UserAddWithOptions(unlimited, holder, "", &clientv3.UserAddOptions{NoPassword: true}))
	if number < rolesOfMany {
		holder = "many"
	}
	must(s.client.UserGrantRole(unlimited, holder, role))
}

// denial checks that the cluster enforces the permissions of -user.
func (s keySpace) denial() load {
	return once(1, func() {
		if _, err := s.client.Put(unlimited, "forbidden", ""); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			log.Fatalf("a put without a permission was not denied: %v", err)
		}
	})
}

func (s keySpace) roleGets() load {
	return repeat(func(int) {
		role := must(s.client.RoleGet(unlimited, roleName(0)))
		expect("the number of permissions", len(role.Perm), permissionsOfRole)
	})
}

// userLists expect the users of -count roles, besides those that log in or are built in.
func (s keySpace) userLists() load {
	return repeat(func(int) {
		users := must(s.client.UserList(unlimited)).Users
		expect("whether all users are listed", len(users) > *count, true)
	})
}

func (s keySpace) logins() load {
	return repeat(func(int) {
		login := must(s.client.Authenticate(unlimited, *user, password))
		expect("whether a login has a token", login.Token != "", true)
	})
}

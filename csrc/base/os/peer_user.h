// The user at the other end of a Unix socket. Abstract sockets have no permissions, so both ends have to check.
#pragma once

namespace theseus {

// Whether that process runs under this one's effective user id.
bool peer_runs_as_this_user(int socket);
// The same, or as root: for a service of the host.
bool peer_runs_as_this_user_or_root(int socket);

}  // namespace theseus

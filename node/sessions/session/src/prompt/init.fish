functions --copy fish_prompt _mesh_own_prompt
function fish_prompt
    # The user's prompt runs first, because it may show $status.
    printf '%s' '@PREFIX@' (_mesh_own_prompt | string collect --no-trim-newlines)
end
